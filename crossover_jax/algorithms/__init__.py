"""How an exchange meets the optimizer: `Algorithm`, the orders of step and exchange, and optimizers for gossip.

Start at `presets`, which has the named algorithms. All code here but `resize` sees the values of one worker.
It imports `_base`, `_jaxpr`, `backends`, `topology`, `exchange` and `costs`.
"""
