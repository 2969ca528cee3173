"""`crossover-jax export`, by its path in a clone."""

import pathlib
import runpy
import sys

if __name__ == "__main__":
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])  # this clone, whether or not it is installed
    sys.argv.insert(1, "export")
    runpy.run_module("crossover_jax", run_name="__main__", alter_sys=True)
