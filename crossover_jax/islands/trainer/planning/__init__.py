"""Chooses an island's settings, and finds out whether it fits its devices and hosts. Start at `resolve.py`.

An island's devices hold one worker. So the core's rules for layouts get the plan of `single_island_config`, and their
choices are copied back into the plan of the whole run.
"""
