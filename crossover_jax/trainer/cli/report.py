"""`crossover-jax report`, on runs or on a sweep."""

import argparse
import os
import pathlib
from collections.abc import Callable

from crossover_jax.commands.outputs import prepare_output_file
from crossover_jax.trainer import processes
from crossover_jax.trainer.reporting import report_page
from crossover_jax.trainer.sweep.page import write_report
from crossover_jax.trainer.sweep.plan import PLAN, read_sweep


def run(args: argparse.Namespace, report_runs: Callable[[argparse.Namespace], str] = report_page.run) -> str:
    """Write the report, and return the text to print: its path, preceded by the results table for a sweep.

    Raises `ValueError` and `OSError`.
    """
    sweeps = [pathlib.Path(name) for name in args.workdirs if os.path.isfile(os.path.join(name, PLAN))]
    if not sweeps:
        return report_runs(args)
    if len(args.workdirs) > 1:
        raise ValueError(
            f"`WORKDIR` must be one sweep, or runs, got the sweep {sweeps[0]} among others: name it alone."
        )
    processes.take_cpu()
    out = prepare_output_file("--out", args.out or str(sweeps[0] / "report.html"))
    return f"{write_report(read_sweep(sweeps[0]), out)}\n{out}"
