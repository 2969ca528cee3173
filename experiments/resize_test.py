"""`python -m experiments.resize`, by the path that version 0.1 had."""

import pathlib
import runpy
import sys

if __name__ == "__main__":
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])  # this clone, whether or not it is installed
    runpy.run_module("experiments.resize", run_name="__main__", alter_sys=True)
