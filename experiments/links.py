"""Draws the README's plot of step times against bandwidth and prints its table, from the results of `compile_8b`.

python -m experiments.links docs/links.svg
"""

import csv
import json
import pathlib
import sys
from collections.abc import Mapping
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS

RESULTS = pathlib.Path(__file__).parent / "results" / "compiled_8b.csv"
LABELS = {
    "allreduce": "AllReduce in bfloat16",
    "allreduce_overlap": "the same, overlapped",
    "crossover_overlap": "Crossover-SGD, overlapped",
    "diloco": "DiLoCo, every 27 steps",
}
STYLES = {
    "allreduce": {"color": ALGORITHM_COLOURS["allreduce"]},
    "allreduce_overlap": {"color": ALGORITHM_COLOURS["allreduce"], "linestyle": "--"},
    "crossover_overlap": {"color": ALGORITHM_COLOURS["crossover_overlap"]},
    "diloco": {"color": ALGORITHM_COLOURS["diloco"]},
}
BANDWIDTHS = np.geomspace(0.1, 3200, 2000)  # Gbit/s of each host
Rows = Mapping[str, Mapping[str, Any]]  # by line


def read_rows(path: pathlib.Path = RESULTS) -> dict[str, dict[str, str]]:
    """Read the results of `compile_8b`, by line."""
    with path.open(newline="") as file:
        return {row["line"]: row for row in csv.DictReader(file)}


def compute_slowdown(rows: Rows, line: str, gigabits: Any) -> Any:
    """Compute a line's step time at these bandwidths, relative to the compute of blocking AllReduce.

    So an algorithm's own kernels, such as those that encode its messages, count against it. Latency is left out.
    """
    row, bytes_per_second = rows[line], gigabits * 1e9 / 8
    seconds = float(row["compute_seconds"]) + float(row["sent_bytes"]) / bytes_per_second
    for num_bytes, hidden_seconds in json.loads(row["overlapping_messages"]):
        seconds -= np.minimum(num_bytes / bytes_per_second, hidden_seconds)
    return seconds / float(rows["allreduce"]["compute_seconds"])


def format_slowest_link(rows: Rows, line: str) -> str:
    """Return the lowest bandwidth at which a line adds at most 5 % to a step, to two digits."""
    enough = BANDWIDTHS[compute_slowdown(rows, line, BANDWIDTHS) <= 1.05]
    return f"{float(f'{enough[0]:.2g}'):g} Gbit/s" if enough.size else "never"


def format_table(rows: Rows) -> str:
    """Format all lines as a Markdown table."""
    compiled = ["GiB per GPU", "GB sent per host", "bytes that overlap"]
    computed = ["compute, s", "step ÷ compute at 400 Gbit/s", "at 50", "adds at most 5 % from"]
    table = [["", *compiled, *computed], ["---"] * 8]
    for line, row in rows.items():
        sent, share = float(row["sent_bytes"]), float(row["overlapping_share"])
        compiled = [row["gib_per_gpu"], f"{sent / 1e9:.3g}", f"{100 * share:.0f} %"]
        times = [float(row["compute_seconds"]), compute_slowdown(rows, line, 400), compute_slowdown(rows, line, 50)]
        table.append([LABELS[line], *compiled, *(f"{time:.2f}" for time in times), format_slowest_link(rows, line)])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in table)


def draw_plot(rows: Rows, path: str | pathlib.Path) -> None:
    figure = Figure(figsize=(9, 3), layout="constrained")
    axes = figure.subplots()
    axes.axvspan(25, 200, color="0.92", label="ordinary cloud links")
    for index, (line, label) in enumerate(LABELS.items()):
        axes.semilogx(
            BANDWIDTHS, compute_slowdown(rows, line, BANDWIDTHS), label=label, zorder=9 - index, **STYLES[line]
        )
    axes.set(xlabel="bandwidth of each host, Gbit/s", ylabel="step time ÷ compute (computed)", ylim=(0.9, 3), xmargin=0)
    axes.xaxis.set_major_formatter("{x:g}")
    figure.legend(loc="outside right upper", frameon=False)
    with mpl.rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)


def main(path: str) -> None:
    rows = read_rows() if RESULTS.exists() else {}
    if missing := [line for line in LABELS if line not in rows]:
        sys.exit(f"{RESULTS} lacks {', '.join(missing)}: run `python -m experiments.compile_8b`.")
    draw_plot(rows, path)
    print(format_table(rows))


if __name__ == "__main__":
    main(*sys.argv[1:])
