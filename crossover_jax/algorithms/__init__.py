"""Training algorithms, which combine an optimizer with an exchange between workers, and optimizers for gossip.

Start at `presets`, which has the named algorithms, and `building`, which composes the default from them. All code here
but `resize` and `final_model` sees the values of one worker. It imports `_base`, `_jaxpr`, `backends`, `topology`,
`exchange`, `costs` and `migrations`.
"""
