"""Runs the module in the first argument as `python -m` would, for a cell of a sweep that only its folder describes.

The cell's flags name the sweep's code, but the user has not. So other files beside that code must not be imported.
"""

import runpy
import sys

from crossover_jax.trainer.files import trust

if __name__ == "__main__":
    trust.guard_imports()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
