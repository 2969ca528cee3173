"""Estimates a step's time and traffic: from the links (`plan`), or from a traced program, a compiled one or a profile.

Nothing here runs in a step. It imports `_base`, `_jaxpr` and `topology`.
"""
