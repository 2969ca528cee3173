"""Fit links to measured steps: how long a message waits, and how much longer than nominal a transfer takes.

    python -m benchmarks.network.fit benchmarks/network/results/hosts.csv
    python -m benchmarks.network.fit benchmarks/network/results/hosts.csv \\
        --check benchmarks/network/results/held_out.csv

The rows are those that `scaling.py` writes. `--check` predicts the steps of another file, which the fit has not seen.
"""

import argparse
import pathlib
import sys
from collections.abc import Sequence

from crossover_jax.costs.calibration import MEASURED, as_text, fit
from crossover_jax.trainer.files import csv_rows


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", type=pathlib.Path, help="CSV of measurements")
    parser.add_argument("--check", type=pathlib.Path, help="CSV of the steps to predict (default: the same)")
    args = parser.parse_args(argv)
    try:
        found = fit(read_measurements(args.rows))
        print(as_text(found, read_measurements(args.check or args.rows)))
    except ValueError as error:
        sys.exit(f"error: {error}")


def read_measurements(path: pathlib.Path) -> list[dict[str, str]]:
    """Rows of `scaling.py`. Raises `ValueError` if the file cannot be read or lacks a column."""
    if not path.is_file():
        raise ValueError(f"{path} must be a CSV file, there is none.")
    rows = csv_rows.read(path, str)
    if lacking := [name for name in MEASURED if not rows or name not in rows[0]]:
        raise ValueError(f"{path} must have rows with {', '.join(MEASURED)}, it lacks {', '.join(lacking)}.")
    return rows


if __name__ == "__main__":
    main(sys.argv[1:])
