"""Platform-specific code: overlap on GPUs, flat messages for TPUs, and the order of collectives and faster ops on CPUs.

Nothing here changes a result, or the program of another platform. It imports `_base` and `_jaxpr`.
"""
