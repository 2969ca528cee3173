"""A run's evaluations under plain names, as tables and figures that compare runs take them."""

from collections.abc import Sequence

import numpy as np

from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.reporting.report import evaluated

MEGABYTES = "megabytes_sent"  # by a worker, in all
EXCHANGED = "megabytes_exchanged"  # the algorithm's share of these, which does not depend on how often a run evaluates
TRAFFIC_METRICS = ("wire_bytes_per_step", "busiest_wire_bytes_per_step")


def evaluations(rows: Sequence[Row], best: str) -> list[Row]:
    """Extract the step and metrics of each evaluation from a run's records.

    Plain names are the averaged model's. `best` is `Task.best`.
    """
    scores = ("bits_per_byte", best.removeprefix("-"))  # `Task.scores` have no prefix in a row
    evaluated_rows = []
    for row, sent, exchanged in zip(rows, megabytes(rows), megabytes(rows, "exchange"), strict=True):
        if names := evaluated(row):
            values = {name: row[name] for name in ("step", *scores) if name in row}
            values |= {name: row[f"eval/mean/{name}"] for name in names}
            values |= {f"workers_{name}": row.get(f"eval/workers/{name}") for name in names}
            values |= {"consensus_distance": row.get("consensus_distance"), MEGABYTES: sent, EXCHANGED: exchanged}
            values |= {name: row.get(name) for name in TRAFFIC_METRICS}
            evaluated_rows.append({name: value for name, value in values.items() if value is not None})
    return evaluated_rows


def megabytes(rows: Sequence[Row], purpose: str = "total") -> list[float]:
    """Return the cumulative megabytes that a worker has sent at each logged step.

    Records without a total tell only the bytes of the exchange.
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
