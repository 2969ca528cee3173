"""`crossover-jax launch`, by its path in a clone."""

import pathlib
import runpy
import sys

if __name__ == "__main__":
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[2])  # this clone, whether or not it is installed
    runpy.run_module("crossover_jax.trainer.launch.local", run_name="__main__", alter_sys=True)
