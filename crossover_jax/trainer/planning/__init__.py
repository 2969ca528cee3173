"""Finds out whether a run fits its devices, by an estimate from shapes or by compiling it.

An estimate chooses the layout, and only the compiler or exact sizes refuse it. So all processes and `preflight` choose
alike, and quickly. XLA:GPU accepts a program of any size, so the verdict is ours. It spares a tenth of the pool,
because temporaries are one block.
"""
