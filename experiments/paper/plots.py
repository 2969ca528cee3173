"""The paper's figures: ours on the left, and theirs, redrawn from their numbers, on the right."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.reporting.intervals import interval
from experiments.paper.arms import METHODS, Problem
from experiments.paper.claims import MEASURES, final_scores
from experiments.studies.study import RESULTS, Row, tuning_scores

STYLES: dict[str, dict[str, Any]] = {
    "allreduce": {"label": "AllReduce", "color": "black"},
    "crossover": {"label": "Crossover-SGD", "color": "tab:blue"},
    "sgp": {"label": "SGP", "color": "tab:orange"},
    "hierarchical_crossover": {"label": "Hierarchical Crossover-SGD", "color": "tab:green"},
}
VARIANTS = {
    "crossover": "both",
    "crossover_no_load_balance": "only\nsegments",
    "crossover_no_segment": "only load\nbalancing",
    "crossover_no_load_balance_no_segment": "neither",
}
LINES = ("-", "--", ":", "-.")


def draw_workers(problem: Problem, rows: Sequence[Row]) -> Figure:
    figure, ours, theirs = _panels("workers")
    for method, style in STYLES.items():
        arms = {str(num_workers): _arm_for(problem, method, num_workers) for num_workers in problem.workers}
        _plot_ours(ours, rows, arms, style)
        points = _of_paper(figure="figure 8", method=method)
        theirs.plot([str(row["workers"]) for row in points], [row["top1"] for row in points], "o-", **style)
    theirs.legend()
    return figure


def _arm_for(problem: Problem, method: str, num_workers: int) -> str:
    """The arm that computes what `method` would with so many workers."""
    if method not in METHODS:  # the hierarchy
        return problem.arm("crossover")
    return problem.arm(method, num_workers if problem.has_arm(method, num_workers) else None)


def draw_batch_sizes(problem: Problem, rows: Sequence[Row]) -> Figure:
    figure, ours, theirs = _panels("batch size")
    for method in METHODS:
        arms = {str(size): problem.arm(method, batch_size=size) for size in problem.batch_sizes}
        _plot_ours(ours, rows, arms, STYLES[method])
        points = _of_paper(figure="figure 7", method=method)
        theirs.plot([str(row["batch"]) for row in points], [row["top1"] for row in points], "o-", **STYLES[method])
    theirs.legend()
    return figure


def draw_learning_rates(problem: Problem, rows: Sequence[Row]) -> Figure:
    """Of the tuning runs. One that diverged leaves a gap."""
    figure, (ours,), theirs = _panels("learning rate", ["averaged model, validation images"])
    for method in METHODS:
        curves = {size: tuning_scores(rows, problem.arm(method, batch_size=size)) for size in problem.batch_sizes}
        _plot_rates(ours, method, curves)
        curves = {}
        for row in _of_paper(figure="figure 6", method=method):
            curves.setdefault(row["batch"], {})[row["learning_rate"]] = row["top1"]
        _plot_rates(theirs, method, curves)
    return figure


def draw_ablations(problem: Problem, rows: Sequence[Row]) -> Figure:
    figure, ours, theirs = _panels("")
    style = STYLES["crossover"] | {"linestyle": "none"}
    _plot_ours(ours, rows, {label: problem.arm(name, problem.workers[-1]) for name, label in VARIANTS.items()}, style)
    accuracies = [_of_paper(figure="ablation", method=name, workers=64)[0]["top1"] for name in VARIANTS]
    theirs.plot(list(VARIANTS.values()), accuracies, marker="o", **style)
    return figure


def _of_paper(**cells: object) -> list[Row]:
    return [row for row in csv_rows.read(RESULTS / "paper.csv") if cells.items() <= row.items()]


def _panels(x_label: str, titles: Sequence[str] = tuple(MEASURES.values())) -> tuple[Figure, list[Axes], Axes]:
    figure = Figure(figsize=(12, 3.6), layout="constrained")
    *ours, theirs = figure.subplots(1, len(titles) + 1)
    for axes, title in zip(ours, titles, strict=True):
        axes.set(title=f"ours: {title}", xlabel=x_label, ylabel="accuracy, %")
    theirs.set(title="the paper: ResNet-50 on ImageNet", xlabel=x_label, ylabel="accuracy, %")
    return figure, ours, theirs


def _plot_ours(panels: Sequence[Axes], rows: Sequence[Row], arms: Mapping[str, str], style: dict[str, Any]) -> None:
    for axes, measure in zip(panels, MEASURES, strict=True):
        scores = [interval(list(final_scores(rows, arm, measure).values()) or [math.nan]) for arm in arms.values()]
        errors = [score.half if math.isfinite(score.half) else 0 for score in scores]
        axes.errorbar(range(len(arms)), [score.mean for score in scores], errors, marker="o", capsize=3, **style)
        axes.set_xticks(range(len(arms)), list(arms))


def _plot_rates(axes: Axes, method: str, curves: Mapping[int, Mapping[float, float]]) -> None:
    for line, (batch_size, curve) in zip(LINES, curves.items(), strict=False):
        rates = sorted(curve)
        style = STYLES[method] | {"label": f"{STYLES[method]['label']}, batch {batch_size}"}
        axes.plot(rates, [curve[rate] or math.nan for rate in rates], f"o{line}", **style)
    axes.legend(fontsize="x-small", handlelength=4)
