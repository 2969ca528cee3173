"""Training algorithms, which combine an optimizer with an exchange between workers, and optimizers for gossip.

Start at `default`, which has the default gossip, and `presets`, which has the other named algorithms. All code here
but `resize` and `final_model` sees the values of one worker. It imports `_base`, `_jaxpr`, `backends`, `topology`,
`exchange`, `costs` and `migrations`.
"""
