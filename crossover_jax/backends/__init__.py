"""What a platform needs: overlap on GPUs, one order of messages between CPU hosts, and quick forms for XLA:CPU.

Nothing here changes a result, or the program of another platform. It imports `_base` and `_jaxpr`.
"""
