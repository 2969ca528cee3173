"""Helpers that all other folders share: the workers' axis, the leaves of a tree, checks of arguments.

Nothing here knows about exchanges or algorithms, and nothing here imports another folder.
"""
