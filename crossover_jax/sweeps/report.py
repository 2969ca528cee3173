"""`crossover-jax report` on a sweep."""

import argparse
import pathlib
from collections.abc import Sequence

from crossover_jax.commands.outputs import prepare_output_file
from crossover_jax.commands.parser import print_answer
from crossover_jax.commands.tools import REPORT
from crossover_jax.sweeps.declarations import find_sweeps
from crossover_jax.sweeps.page import write_report
from crossover_jax.sweeps.plan import read_sweep
from crossover_jax.trainer import processes


def main(words: Sequence[str]) -> int:
    """Run `crossover-jax report` with a sweep among its folders, and return the exit code."""
    return print_answer(_report, REPORT, words)


def _report(args: argparse.Namespace) -> str:
    """Write the report, and return the results table and the report's path. Raises `ValueError` and `OSError`."""
    workdir = pathlib.Path(find_sweeps(args.workdirs)[0])
    if len(args.workdirs) > 1:
        raise ValueError(f"`WORKDIR` must be one sweep, or runs, got the sweep {workdir} among others: name it alone.")
    processes.take_cpu()
    out = prepare_output_file("--out", args.out or str(workdir / "report.html"))
    return f"{write_report(read_sweep(workdir), out)}\n{out}"
