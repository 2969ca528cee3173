"""Fits the latency and the effective bandwidth of a network to measured step times.

Each measurement is a row of a CSV file. An exchange is modelled to take `latency × sequential messages + slowdown ×
payload / nominal bandwidth` seconds.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax._base.text_tables import as_table

MEASURED = ("algorithm", "hosts", "rate", "compute_s", "step_s", "payload_bytes")  # the columns that a fit needs
UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}  # per second
Row = Mapping[str, Any]


class Fit(NamedTuple):
    """The fitted latency and slowdown, which all hosts' links share."""

    latency: float  # seconds that a message waits
    slowdown: float  # the actual transfer time divided by that at the nominal bandwidth

    def predict(self, rows: Sequence[Row]) -> np.ndarray:
        """Predict the step time of each measurement, in seconds."""
        exchange = _make_cost_matrix(rows) @ (self.latency, self.slowdown)
        compute = _column(rows, "compute_s")
        return np.where(_is_overlapped(rows), np.maximum(compute, exchange), compute + exchange)

    def errors(self, rows: Sequence[Row]) -> tuple[float, float]:
        """Return the median relative errors of the predicted step times and exchange times.

        Steps that send nothing are left out. Exchange times are known only for blocking exchanges, as the step time
        minus the compute time.
        """
        predicted, measured, compute = self.predict(rows), _column(rows, "step_s"), _column(rows, "compute_s")
        sends = _column(rows, "payload_bytes") > 0
        is_blocking = sends & ~_is_overlapped(rows)
        exchange_times = (predicted - compute)[is_blocking], (measured - compute)[is_blocking]
        return _median_error(predicted[sends], measured[sends]), _median_error(*exchange_times)


def fit(rows: Sequence[Row]) -> Fit:
    """Fit the links' latency and slowdown to measured step times.

    This is a non-negative least-squares fit of relative errors. It uses only blocking exchanges, because compute hides
    the time of overlapped ones. Raises `ValueError` if the measurements cannot separate latency from bandwidth, which
    takes several message sizes or link rates.
    """
    cost, measured = _make_cost_matrix(rows), _column(rows, "step_s")
    used = ~_is_overlapped(rows) & (cost[:, 1] > 0)
    relative = cost[used] / measured[used][:, None]
    # One column counts messages and the other seconds. Normalize them, or the rank test would ignore the smaller one.
    if np.linalg.matrix_rank(relative / relative.max(0, initial=1e-300)) < 2:
        raise ValueError(
            "the measurements must have exchanges after the gradient, of several sizes or rates, to tell latency from "
            f"rate, got {used.sum()} of {len(np.unique(cost[used], axis=0))} kinds."
        )
    exchange = measured - _column(rows, "compute_s")
    return Fit(*_solve_not_negative(relative, exchange[used] / measured[used]).tolist())


def as_text(found: Fit, rows: Sequence[Row]) -> str:
    """Format measured and predicted step times as a table, followed by the fit and its errors."""
    step_error, exchange_error = found.errors(rows)
    lines = [
        (row["algorithm"], row["hosts"], row["rate"], row["compute_s"], row["step_s"], f"{predicted:.4g}")
        for row, predicted in zip(rows, found.predict(rows), strict=True)
    ]
    return (
        as_table(("algorithm", "hosts", "rate", "compute, s", "step, s", "predicted, s"), lines)
        + f"\n\nlatency {1e6 * found.latency:.3g} µs, {found.slowdown:.3f} times the transfer at the nominal rate; "
        f"median error of steps {100 * step_error:.1f} %, of exchanges {100 * exchange_error:.1f} %"
    )


def bits_per_second(rate: str) -> float:
    """Parse a bandwidth in the notation of `tc` into bits per second.

    >>> bits_per_second("200mbit")
    200000000.0
    """
    for unit, factor in UNITS.items():
        if rate.endswith(unit):
            return float(rate.removesuffix(unit)) * factor
    raise ValueError(f"a rate must end with one of {', '.join(UNITS)}, got {rate!r}.")


def _make_cost_matrix(rows: Sequence[Row]) -> np.ndarray:
    """Return each measurement's number of latencies, and its transfer time at the nominal bandwidth."""
    payload = _column(rows, "payload_bytes")
    waits = np.array([_count_latencies(row["algorithm"], int(row["hosts"])) for row in rows])
    rates = np.array([bits_per_second(row["rate"]) for row in rows])
    return np.stack([waits * (payload > 0), 8 * payload / rates], axis=1)


def _count_latencies(algorithm: str, hosts: int) -> int:
    """Count the messages that an algorithm sends one after the other in a step.

    Gloo averages along a ring, not in log2 n turns as `plan` assumes.
    """
    return 2 * (hosts - 1) if algorithm.startswith("allreduce") else 1


def _is_overlapped(rows: Sequence[Row]) -> np.ndarray:
    """Return for each measurement whether its exchange overlaps with compute."""
    return np.array(["during" in row["algorithm"] for row in rows])


def _column(rows: Sequence[Row], name: str) -> np.ndarray:
    """Return one column of the measurements as an array of floats."""
    return np.array([float(row[name]) for row in rows])


def _median_error(predicted: np.ndarray, measured: np.ndarray) -> float:
    return float(np.median(np.abs(predicted / measured - 1))) if measured.size else 0.0


def _solve_not_negative(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Solve a x = b for two non-negative unknowns by least squares."""
    unconstrained, *_ = np.linalg.lstsq(a, b, rcond=None)
    # Either the unconstrained solution is non-negative, or one of the two unknowns is 0.
    on_boundary = [np.where(np.arange(2) == i, max(0.0, a[:, i] @ b / (a[:, i] @ a[:, i])), 0.0) for i in (0, 1)]
    return (
        unconstrained if (unconstrained >= 0).all() else min(on_boundary, key=lambda x: float(np.sum((a @ x - b) ** 2)))
    )
