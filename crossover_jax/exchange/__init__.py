"""Exchanges parameters between workers: packs them, cuts them into segments, encodes, sends and averages them.

Start at `mixing.gossip`. All code here sees the values of one worker, and knows no optimizer.

A *pool* is a list of *rounds*, each with permutations of the workers and their mixing weights (*shares*). A *table*
says which round each segment takes at each step. A *wire* is the quantizer Q of messages.

It imports `_base`, `_jaxpr`, `backends` and `topology`.
"""
