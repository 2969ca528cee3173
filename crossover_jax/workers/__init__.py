"""Places workers on devices: their mesh, their stacked state, and `per_worker`, which runs one worker's step on all.

Start at `step.per_worker`. Nothing here knows an algorithm.
It imports `_base`, `_jaxpr`, `backends`, `topology` and `exchange`.
"""
