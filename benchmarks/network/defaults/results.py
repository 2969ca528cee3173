"""The table, from the rows of the CSV file alone: one for each size, contender and series."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.tables import markdown_table

Row = Mapping[str, Any]
LABELS = {
    "local": "no exchange, PyTorch",
    "decent": "Decent-DP, one peer",
    "alone": "no exchange, JAX",
    "crossover": "`crossover(8)`",
    "advised": "the choice of `--link`",
}


def medians(rows: Sequence[Row], megabytes: int) -> dict[str, float]:
    """Seconds of a step, by contender."""
    series: dict[str, list[float]] = {}
    for row in rows:
        if row["megabytes"] == megabytes:
            series.setdefault(row["contender"], []).append(row["step_s"])
    return {name: statistics.median(seconds) for name, seconds in series.items()}


def table(rows: Sequence[Row]) -> str:
    header = ["time of a step"]
    lines: dict[str, list[str]] = {}
    for megabytes in sorted({row["megabytes"] for row in rows}):
        header += [f"{megabytes} MB", "of Decent-DP's"]
        by_contender = medians(rows, megabytes)
        for name, seconds in by_contender.items():
            line = lines.setdefault(name, [LABELS[name]])
            line += [f"{1e3 * seconds:.0f} ms", f"{seconds / by_contender['decent']:.2f}"]
    return markdown_table(header, list(lines.values()))
