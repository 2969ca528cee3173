"""Summarizes a sweep: each arm's mean metrics over its seeds, and its paired differences to its baseline.

An arm is one combination of settings, and a cell is one run of an arm. The baseline is the arm that it is compared
with.
"""

import collections
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.sweeps.cells import Cell
from crossover_jax.sweeps.plan import Arm, Sweep, read_pending
from crossover_jax.sweeps.staleness import stale_notes
from crossover_jax.trainer.files.workdir import FINISHED, Row
from crossover_jax.trainer.reporting.evaluations import EXCHANGED, MEGABYTES, TRAFFIC_METRICS, evaluations, label, scale
from crossover_jax.trainer.reporting.formats import as_csv
from crossover_jax.trainer.reporting.intervals import Interval, interval, paired


class Result(NamedTuple):
    """The runs and metrics that one arm has so far."""

    arm: Arm
    rate: float | None  # the learning rate that tuning has chosen
    cells: dict[int, Cell]  # the final ones, by seed
    states: dict[int, str]  # by seed: "finished", "diverged", "failed" or "missing"
    curves: dict[int, list[Row]]  # by finished seed: the metrics of each evaluation
    kept: dict[int, Row]  # by finished seed: the metrics of the last model, or with early stopping the best

    def final(self, metric: str) -> dict[int, float]:
        """Return the final value of a metric for each finished seed."""
        return {seed: row[metric] for seed, row in self.kept.items() if metric in row}


def collect_results(sweep: Sweep) -> dict[str, Result]:
    """Collect the results of all arms of a sweep, by their names."""
    results = {}
    for arm in sweep.plan.arms:
        cells = sweep.final_cells(arm)
        states = {seed: read_state(cells[seed]) if cells else "missing" for seed in sweep.plan.seeds}
        curves = {seed: read_evaluations(cells[seed]) for seed, state in states.items() if state == FINISHED}
        kept = {seed: metrics_at(curve, cells[seed].kept_row()["step"]) for seed, curve in curves.items()}
        results[arm.name] = Result(arm, sweep.chosen_rate(arm), cells, states, curves, kept)
    return results


def read_state(cell: Cell) -> str:
    """Return whether a run is "finished", "diverged", "failed" or "missing"."""
    return cell.status().get("outcome") or ("failed" if cell.error() else "missing")


def read_evaluations(cell: Cell) -> list[Row]:
    """Read the step and metrics of each evaluation of a finished run."""
    return evaluations(cell.rows(), cell.status()["best"])


def metrics_at(curve: Sequence[Row], step: int) -> Row:
    """Return the metrics at `step`, but with the bytes sent in the whole run.

    Finding the best step took the whole run, so all of its traffic counts.
    """
    row = next((row for row in curve if row["step"] == step), curve[-1])
    return row | {name: curve[-1][name] for name in (MEGABYTES, EXCHANGED)}


def list_metrics(results: Mapping[str, Result]) -> list[str]:
    """List the metrics of the finished runs, first the one by which the task chooses its best model."""
    finished = [(result.cells[seed], curve) for result in results.values() for seed, curve in result.curves.items()]
    names = dict.fromkeys(name for _, curve in finished for name in curve[-1] if name != "step")
    best = finished[0][0].status()["best"].removeprefix("-") if finished else None
    return sorted(names, key=lambda name: name != best)


def mean(result: Result, metric: str) -> Interval | None:
    """Return a metric's mean over an arm's seeds with its confidence interval, or None without results."""
    values = list(result.final(metric).values())
    return interval(values) if values else None


def difference(results: Mapping[str, Result], result: Result, metric: str) -> Interval | None:
    """Return a metric's paired difference to the arm's baseline, over the seeds that both have finished."""
    baseline = results[result.arm.baseline]
    scores, baseline_scores = result.final(metric), baseline.final(metric)
    return paired(scores, baseline_scores) if baseline is not result and scores.keys() & baseline_scores else None


def table(results: Mapping[str, Result], metric: str) -> list[list[str]]:
    """Build the table of one metric: a header, and a row of text for each arm."""
    rows = [["arm", "learning rate", "seeds", label(metric), "paired difference", "to", "MB sent by a worker"]]
    for name, result in results.items():
        counts = collections.Counter(result.states.values())
        seeds = ", ".join([str(counts.pop(FINISHED, 0)), *(f"{count} {state}" for state, count in counts.items())])
        gap, sent = difference(results, result, metric), mean(result, EXCHANGED)
        rate = "" if result.rate is None else f"{result.rate:g}"
        scores = [
            format_interval(mean(result, metric), metric),
            format_interval(gap, metric, sign="+"),
            result.arm.baseline if gap else "",
        ]
        rows.append([name, rate, seeds, *scores, f"{sent.mean:.4g}" if sent else ""])
    filled = [index for index in range(len(rows[0])) if any(row[index] for row in rows[1:])]
    return [[row[index] for index in filled] for row in rows]


def format_interval(value: Interval | None, metric: str, sign: str = "") -> str:
    """Format a metric as "mean ± interval". A single seed has no interval.

    >>> format_interval(Interval(0.9123, 0.004), "accuracy")
    '91.23 ± 0.40'
    >>> format_interval(Interval(0.25, math.inf), "loss", sign="+")
    '+0.2500'
    >>> format_interval(Interval(0.0009, 0.02), "loss"), format_interval(Interval(0.0009, 0.0002), "loss")
    ('0.0009 ± 0.0200', '9.00e-04 ± 2.00e-04')
    """
    if value is None:
        return ""
    factor = scale(metric)
    if metric in TRAFFIC_METRICS:
        spec = ",.0f"
    elif factor == 100:
        spec = ".2f"
    else:
        magnitude = max(abs(value.mean), value.half if math.isfinite(value.half) else 0)
        spec = ".2e" if 0 < magnitude < 0.001 else ".4f"
    half = f" ± {factor * value.half:{spec}}" if math.isfinite(value.half) else ""
    return f"{factor * value.mean:{sign}{spec}}{half}"


def notes(sweep: Sweep, results: Mapping[str, Result]) -> list[str]:
    """List the caveats of a sweep's results, such as stale runs or a best learning rate at the grid's edge."""
    rates = sweep.plan.rates
    causes: dict[str, list[str]] = collections.defaultdict(list)
    for name, result in results.items():
        tuning = [cell for cells in sweep.tuning_cells(result.arm).values() for cell in cells]
        if tuning and not result.arm.validation_flags:
            causes["Tuned on the final cells' own held-out data, since --validation names no other"].append(name)
        if result.rate is not None and result.rate in (rates[0], rates[-1]):
            end = "lowest" if result.rate == rates[0] else "highest"
            causes[f"Best at the {end} learning rate, so add one beyond it to --tune"].append(name)
        if tuning and result.rate is None and all(cell.has_ended() for cell in tuning):
            causes["Diverged at every learning rate, so add lower ones to --tune"].append(name)
        if any(result.cells[seed].has_early_stopping() for seed in result.curves):
            causes["With early stopping, scores are those of each seed's best model on the same data"].append(name)
        if result.curves and "diverged" in result.states.values():
            causes["The mean leaves out seeds that have diverged, and so flatters the arm"].append(name)
    sentences = [*stale_notes(sweep), *(f"{cause}: {'; '.join(names)}." for cause, names in causes.items())]
    if (pending := read_pending(sweep.workdir)) is not None and (missing := pending.missing_cells()):
        sentences.append(
            f"A later `sweep --commands` still lacks {len(missing)} cell(s). Its results replace these once it has "
            "all, or when it is run without --commands."
        )
    return sentences


def arms_csv(results: Mapping[str, Result]) -> str:
    """Format a CSV with a row for each arm. Columns `*_ci95` hold half the width of the 95 % interval."""
    rows = []
    metrics = list_metrics(results)
    for name, result in results.items():
        states = list(result.states.values())
        row: dict[str, Any] = {"arm": name, "baseline": result.arm.baseline, "tuned_learning_rate": result.rate}
        row |= {state: states.count(state) for state in (FINISHED, "diverged", "failed", "missing")}
        for metric in metrics:
            columns = {metric: mean(result, metric), f"{metric}_difference": difference(results, result, metric)}
            for column, value in columns.items():
                row[column] = value.mean if value else None
                row[f"{column}_ci95"] = value.half if value and math.isfinite(value.half) else None
        rows.append(row)
    return _csv(rows)


def cells_csv(results: Mapping[str, Result]) -> str:
    """Format a CSV with a row for each evaluation of each finished final run."""
    return _csv(
        [
            {"arm": name, "seed": seed, **row}
            for name, result in results.items()
            for seed, curve in result.curves.items()
            for row in curve
        ]
    )


def _csv(rows: Sequence[Row]) -> str:
    """Format dicts as a CSV with a column for each key."""
    head = list(dict.fromkeys(name for row in rows for name in row))
    return as_csv([head, *([row.get(name) for name in head] for row in rows)])
