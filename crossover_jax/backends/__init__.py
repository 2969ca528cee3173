"""Platform-specific code: overlap on GPUs, the order of collectives between CPU hosts, and faster ops for XLA:CPU.

Nothing here changes a result, or the program of another platform. It imports `_base` and `_jaxpr`.
"""
