"""A step without any tuning: `crossover(8)` and the choice of `--link` beside Decent-DP, with Linux's own TCP settings.

    sudo python -m benchmarks.network.defaults --out runs/defaults    # resumes where it ended; `--table` only prints

Hosts and models are those of `exchange.py`. The choice follows from a timed step without an exchange.
"""

import argparse
import pathlib
import statistics
import sys
from collections.abc import Sequence

from benchmarks.network import exchange, hosts
from benchmarks.network.contenders import in_jax, tasks
from benchmarks.network.race_results import markdown_table
from crossover_jax.trainer.files import csv_rows

CSV = "defaults.csv"
MEGABYTES = (5, 20)
BASELINE = "decent/one-peer-exp"


def medians(out: pathlib.Path, megabytes: int) -> dict[str, float]:
    """Seconds of a step, by contender."""
    found: dict[str, list[float]] = {}
    for row in csv_rows.read(out / CSV):
        if row["megabytes"] == megabytes:
            found.setdefault(row["contender"], []).append(row["step_s"])
    return {name: statistics.median(seconds) for name, seconds in found.items()}


def measure(out: pathlib.Path, folder: pathlib.Path, megabytes: int) -> None:
    def time_steps(*names: str) -> None:
        if missing := [name for name in names if name not in medians(out, megabytes)]:
            rows = exchange.measure(out, folder, "Linux's own", megabytes, missing, waits=[0.0])
            csv_rows.append(out / CSV, rows, exchange.COLUMNS)

    time_steps("local", BASELINE)
    time_steps("alone", "crossover")
    num_params = tasks.num_params(tasks.TASKS["images"]._replace(sizes=exchange.sizes_of(megabytes)))
    time_steps(f"advised/{num_params}/{medians(out, megabytes)['alone']}/{exchange.LINK}")


def as_text(out: pathlib.Path) -> str:
    """A table in Markdown, and what was chosen."""
    cells: dict[str, list[str]] = {}
    choices = []
    for megabytes in MEGABYTES:
        found = medians(out, megabytes)
        for name, seconds in found.items():
            kind = name.partition("/")[0]
            cells.setdefault(kind, []).extend([f"{1e3 * seconds:.0f} ms", f"{seconds / found[BASELINE]:.2f}"])
            if kind == "advised":
                choices.append(f"{megabytes} MB: {in_jax.advice_of(name, exchange.HOSTS).take}")
    header = ["time of a step", *(cell for size in MEGABYTES for cell in (f"{size} MB", "of Decent-DP's"))]
    return "\n".join([markdown_table(header, [(kind, *own) for kind, own in cells.items()]), "", *choices])


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help=f"folder of {CSV}; its rows are kept")
    parser.add_argument("--data_dir", default="data", help="where Fashion-MNIST is, or will be")
    parser.add_argument("--folder", type=pathlib.Path, default=pathlib.Path("runs/race"), help="the task's files")
    parser.add_argument("--table", action="store_true", help="print existing results instead of measuring")
    args = parser.parse_args(argv)
    try:
        if not args.table:
            tasks.prepare(args.folder, "images", args.data_dir)
            hosts.enter()
            for megabytes in MEGABYTES:
                measure(args.out, args.folder, megabytes)
    except (hosts.Missing, RuntimeError, ValueError) as error:
        sys.exit(f"error: {error}")
    print(as_text(args.out))


if __name__ == "__main__":
    main(sys.argv[1:])
