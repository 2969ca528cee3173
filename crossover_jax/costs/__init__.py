"""What a step costs: predicted from the links (`plan`), or read from a traced program, a compiled one or a profile.

Nothing here runs in a step. It imports `_base`, `_jaxpr` and `topology`.
"""
