"""How parameters travel: cut into segments, packed, encoded, sent along a pool's permutations, and averaged.

Start at `mixing.gossip`. All code here sees the values of one worker, and knows no optimizer.
It imports `_base`, `_jaxpr`, `backends` and `topology`.
"""
