"""Helpers that all other folders share: the workers' axis, the leaves of a tree, checks of arguments.

Nothing here exchanges parameters, and nothing here imports another folder.
"""
