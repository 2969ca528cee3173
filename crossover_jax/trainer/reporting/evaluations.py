"""Extracts a run's evaluations from the rows of metrics.jsonl, for the tables and plots that compare runs."""

from collections.abc import Sequence

import numpy as np

from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.reporting.report import eval_metric_names

MEGABYTES = "megabytes_sent"  # by a worker, in all
# The part of that traffic which the algorithm sends. It does not depend on how often a run evaluates.
EXCHANGED = "megabytes_exchanged"
TRAFFIC_METRICS = ("wire_bytes_per_step", "busiest_wire_bytes_per_step")


def evaluations(rows: Sequence[Row], best: str) -> list[Row]:
    """Extract the step and metrics of each evaluation from a run's records.

    "eval/mean/loss" becomes "loss", and "eval/workers/loss" becomes "workers_loss". `best` is `Task.best`.
    """
    scores = ("bits_per_byte", best.removeprefix("-"))  # `Task.scores` have no prefix in a row
    evaluated_rows = []
    for row, sent, exchanged in zip(rows, megabytes(rows), megabytes(rows, "exchange"), strict=True):
        if names := eval_metric_names(row):
            values = {name: row[name] for name in ("step", *scores) if name in row}
            values |= {name: row[f"eval/mean/{name}"] for name in names}
            values |= {f"workers_{name}": row.get(f"eval/workers/{name}") for name in names}
            values |= {"consensus_distance": row.get("consensus_distance"), MEGABYTES: sent, EXCHANGED: exchanged}
            values |= {name: row.get(name) for name in TRAFFIC_METRICS}
            evaluated_rows.append({name: value for name, value in values.items() if value is not None})
    return evaluated_rows


def megabytes(rows: Sequence[Row], purpose: str = "total") -> list[float]:
    """Return the cumulative megabytes that a worker has sent at each logged step.

    For rows without a `sent_bytes/` counter, this sums `wire_bytes_per_step`, which covers only the exchange.
    """
    steps = np.diff([row["step"] for row in rows], prepend=0)
    exchanged = np.cumsum(steps * [row["wire_bytes_per_step"] for row in rows]).tolist()
    return [row.get(f"sent_bytes/{purpose}", size) / 1e6 for row, size in zip(rows, exchanged, strict=True)]


def scale(metric: str) -> float:
    """Return the factor with which a metric is displayed: 100 for accuracies, else 1."""
    return 100.0 if metric in ("accuracy", "workers_accuracy") else 1.0


def label(metric: str) -> str:
    """Format a metric's name for an axis or a table."""
    return metric.replace("workers_", "workers' ").replace("_", " ") + (", %" if scale(metric) == 100 else "")
