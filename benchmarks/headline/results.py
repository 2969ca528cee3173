"""The table of results, from the rows of the CSV file alone: one for each arm and seed."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.tables import markdown_table
from crossover_jax.trainer.reporting.intervals import paired

Row = Mapping[str, Any]
LABELS = {  # in the order in which they run
    "ddp": "PyTorch DDP",
    "mesh": "mesh",
    "islands": "islands",
    "powersgd": "DDP with PowerSGD",
    "alone": "no exchange, one average",
}
COLUMNS = ("arm", "seeds", "loss", "difference to DDP's final loss", "until one model", "MB per host")


def by_seed(rows: Sequence[Row], arm: str, column: str) -> dict[int, float]:
    return {row["seed"]: row[column] for row in rows if row["arm"] == arm}


def table(rows: Sequence[Row]) -> str:
    """Markdown, with means over seeds. Differences are paired, with 95 % intervals from two seeds on."""
    baseline = by_seed(rows, "ddp", "loss")
    lines = []
    for arm, label in LABELS.items():
        losses = by_seed(rows, arm, "loss")
        if not losses:
            continue
        difference = ""
        if arm != "ddp" and (seeds := losses.keys() & baseline.keys()):
            interval = paired(losses, baseline)
            difference = f"{interval:.4f}" if len(seeds) > 1 else f"{interval.mean:+.4f}"
        loss = statistics.fmean(losses.values())
        seconds = statistics.fmean(by_seed(rows, arm, "seconds").values())
        megabytes = statistics.fmean(by_seed(rows, arm, "megabytes").values())
        lines.append((label, str(len(losses)), f"{loss:.4f}", difference, f"{seconds:.0f} s", f"{megabytes:.1f}"))
    return markdown_table(COLUMNS, lines)
