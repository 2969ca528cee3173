"""Where workers live: their mesh, the state of all of them, and `per_worker`, which maps one worker's step over all.

Start at `step.per_worker`. Nothing here knows an algorithm.
It imports `_base`, `_jaxpr`, `backends`, `topology` and `exchange`.
"""
