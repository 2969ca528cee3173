"""Finds out whether a run fits its devices, by an estimate from shapes or by compiling it.

The layout is chosen from an estimate, which is fast and gives the same answer on all processes and in `preflight`. A
run is refused only on exact array sizes or on the compiler's memory analysis. XLA:GPU compiles a program of any size,
so this package makes the comparison with the pool, the memory that JAX may use on a device. It keeps a tenth of the
pool free, because a program's temporaries need one contiguous block.
"""
