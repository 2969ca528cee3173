"""Draws the plot of step times against bandwidth and prints the manual's tables, from the results of `compile_8b`.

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

from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import format_flags
from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS

RESULTS = pathlib.Path(__file__).parent / "results" / "compiled_8b.csv"
TOLERANCE = 0.05  # the share by which a link may lengthen a step
LABELS = {
    "allreduce": "AllReduce in bfloat16",
    "allreduce_int8": "in int8",
    "allreduce_overlap": "in bfloat16, overlapped",
    "crossover_overlap": "Crossover-SGD, overlapped",
    "crossover_stream": "the same with a stream of 4",
    "diloco": "DiLoCo, every 27 steps",
}
STYLES = {
    "allreduce": {"color": ALGORITHM_COLOURS["allreduce"]},
    "allreduce_int8": {"color": ALGORITHM_COLOURS["allreduce"], "linestyle": ":"},
    "allreduce_overlap": {"color": ALGORITHM_COLOURS["allreduce"], "linestyle": "--"},
    "crossover_overlap": {"color": ALGORITHM_COLOURS["crossover_overlap"]},
    "crossover_stream": {"color": ALGORITHM_COLOURS["crossover_overlap"], "linestyle": "--"},
    "diloco": {"color": ALGORITHM_COLOURS["diloco"]},
}
BANDWIDTHS = np.geomspace(0.1, 3200, 2000)  # Gbit/s of each host
ADVISED_LINKS = (1600, 400, 25, 5, 0.3)  # those of the README's table
Rows = Mapping[str, Mapping[str, Any]]  # by line


def read_rows(path: pathlib.Path = RESULTS) -> dict[str, dict[str, str]]:
    """Read the results of `compile_8b`, by line."""
    with path.open(newline="") as file:
        return {row["line"]: row for row in csv.DictReader(file)}


def compute_slowdown(rows: Rows, line: str, gigabits: Any, speed: float = 1.0) -> Any:
    """Compute a line's step time at these bandwidths, relative to the compute of blocking AllReduce.

    So an algorithm's own kernels, such as those that encode its messages, count against it. Latency is left out. While
    a message is in flight, kernels run at `speed` times their usual speed.
    """
    row, bytes_per_second = rows[line], gigabits * 1e9 / 8
    seconds = float(row["compute_seconds"]) + float(row["sent_bytes"]) / bytes_per_second
    for num_bytes, hidden_seconds in json.loads(row["overlapping_messages"]):
        seconds -= np.minimum(speed * num_bytes / bytes_per_second, hidden_seconds)
    return seconds / float(rows["allreduce"]["compute_seconds"])


def format_slowest_link(rows: Rows, line: str, speed: float = 1.0) -> str:
    """Return the lowest bandwidth at which a line adds at most `TOLERANCE` to a step, to two digits."""
    enough = BANDWIDTHS[compute_slowdown(rows, line, BANDWIDTHS, speed) <= 1 + TOLERANCE]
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
    return _as_markdown(table)


def read_conditions() -> dict[str, tuple[Rows, float]]:
    """Return the rows and the kernels' speed beside a message, as assumed and then without each assumption.

    Lines that were not compiled under a condition are those of the main table.
    """
    rows = read_rows()
    one_micro_batch = rows | read_rows(RESULTS.with_name("compiled_8b_one_micro_batch.csv"))
    return {
        "as above": (rows, 1.0),
        "32 hosts": (rows | read_rows(RESULTS.with_name("compiled_8b_32_hosts.csv")), 1.0),
        "the same batch in one micro-batch": (one_micro_batch, 1.0),
        "JAX 0.10.2, which Python 3.11 gets": (rows | read_rows(RESULTS.with_name("compiled_8b_jax_0.10.csv")), 1.0),
        "kernels at half speed beside a message": (rows, 0.5),
        "that, and one micro-batch": (one_micro_batch, 0.5),
    }


def compute_speedups(rows: Rows, speed: float = 1.0) -> tuple[float, float]:
    """Compute how many times as fast gossip's step is at 50 Gbit/s as int8 AllReduce's, blocking and overlapped.

    No overlapped form exists. It is assumed to hide its bytes behind as much compute as the one in bfloat16 does.
    """
    int8 = rows["allreduce_int8"]
    [(_, hidden_seconds)] = json.loads(rows["allreduce_overlap"]["overlapping_messages"])
    overlapped = {**int8, "overlapping_messages": json.dumps([[float(int8["sent_bytes"]), hidden_seconds]])}
    gossip = compute_slowdown(rows, "crossover_overlap", 50, speed)
    rivals = (compute_slowdown({**rows, "rival": row}, "rival", 50, speed) for row in (int8, overlapped))
    return float(next(rivals) / gossip), float(next(rivals) / gossip)


def format_conditions() -> str:
    """Format the comparison of gossip with AllReduce in int8 under each condition as a Markdown table."""
    header = ["condition", "speed-up if AllReduce blocks", "if it overlapped", "gossip adds at most 5 % from"]
    table = [[*header, "gossip's GiB per GPU"], ["---"] * 5]
    for condition, (rows, speed) in read_conditions().items():
        speedups = [f"{speedup:.2f}" for speedup in compute_speedups(rows, speed)]
        slowest = format_slowest_link(rows, "crossover_overlap", speed)
        table.append([condition, *speedups, slowest, rows["crossover_overlap"]["gib_per_gpu"]])
    return _as_markdown(table)


def format_advice(rows: Rows) -> str:
    """Format what `plan` advises for this workload on some links as a Markdown table."""
    params, compute = (float(rows["allreduce"][key]) for key in ("parameters", "compute_seconds"))
    table = [["link", "step ÷ compute", "extra steps", "flags"], ["---"] * 4]
    for gigabits in ADVISED_LINKS:
        link = plan.Link(gigabits * 1e9 / 8, plan.LATENCY)
        advice = plan.recommend(params, 8, compute, link, from_scratch=True, micro_batches=4)
        costs = f"{advice.step / compute:.2f}", f"{100 * advice.steps - 100:.0f} %"
        flags = format_flags(advice.exchange) + " --optimizer=muon" * (advice.exchange.kind == "diloco")
        table.append([f"{gigabits} Gbit/s", *costs, f"`{flags}`"])
    return _as_markdown(table)


def _as_markdown(table: list[list[str]]) -> str:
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
    print(format_table(rows), format_conditions(), format_advice(rows), sep="\n\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
