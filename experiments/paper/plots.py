"""The paper's figures of accuracy: ours on the left, and theirs, redrawn from their numbers, on the right."""

import math
from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.csv_rows import Row
from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS
from crossover_jax.trainer.reporting.intervals import paired
from experiments.paper.claims import accuracies, tuning_curve
from experiments.paper.speed import HIERARCHY_COLOUR
from experiments.paper.studies import FINAL, RESULTS, select

ARMS = {  # the method's name in the paper's rows, and a colour
    "AllReduce": ("allreduce", ALGORITHM_COLOURS["allreduce"]),
    "SGP": ("sgp", ALGORITHM_COLOURS["sgp"]),
    "Crossover-SGD": ("crossover", ALGORITHM_COLOURS["crossover_paper"]),
    "default crossover": (None, ALGORITHM_COLOURS["crossover"]),
    "hierarchy": ("hierarchical_crossover", HIERARCHY_COLOUR),
}
SHOWN_POINTS = 5  # below the best accuracy; a run that only guesses would flatten all curves
STUDIES_BY_WORKERS = {8: ["large_batch"], 16: ["workers_16", "hierarchy_16"], 64: ["workers_64", "hierarchy_64"]}


def draw_learning_rates(rows: Sequence[Row]) -> Figure:
    """Of the tuning runs. The paper's curves are those of its largest batch."""
    figure, ours, theirs = _panels("learning rate", "accuracy, %", "validation images", "figure 6")
    for arm in ("AllReduce", "SGP", "Crossover-SGD"):
        method, colour = ARMS[arm]
        curve = tuning_curve(rows, "large_batch", arm)
        ours.plot(list(curve), list(curve.values()), "o-", color=colour, label=arm)
        curve = _paper_curve("learning_rate", figure="figure 6", method=method, batch=163_840)
        theirs.plot(list(curve), list(curve.values()), "o-", color=colour)
    lowest, highest = ours.dataLim.intervaly
    if highest - lowest > SHOWN_POINTS:
        ours.set_ylim(highest - SHOWN_POINTS, highest + 0.5)
    _use_powers_of_two(ours)
    figure.legend(loc="outside right upper", frameon=False)
    return figure


def draw_workers(rows: Sequence[Row]) -> Figure:
    figure, ours, theirs = _panels("workers", "points above AllReduce", "test images, 95 % intervals", "figure 8")
    paper_baseline = _paper_curve("workers", figure="figure 8", method="allreduce")
    for index, (arm, (method, colour)) in enumerate(ARMS.items()):
        differences = {}
        for num_workers, studies in STUDIES_BY_WORKERS.items():
            runs = [row for study in studies for row in select(rows, study=study, stage=FINAL)]
            if (scores := accuracies(runs, arm=arm)) and (baseline := accuracies(runs, arm="AllReduce")):
                differences[num_workers * 1.02 ** (index - 2)] = paired(scores, baseline)  # so that bars do not overlap
        means = [mean for mean, _ in differences.values()]
        errors = [half if math.isfinite(half) else 0 for _, half in differences.values()]
        ours.errorbar(list(differences), means, errors, marker="o", capsize=3, color=colour, label=arm)
        curve = _paper_curve("workers", figure="figure 8", method=method)
        theirs.plot(list(curve), [curve[n] - paper_baseline[n] for n in curve], "o-", color=colour)
    theirs.sharey(ours)
    ours.autoscale()
    _use_powers_of_two(ours)
    _use_powers_of_two(theirs)
    figure.legend(loc="outside right upper", frameon=False)
    return figure


def _paper_curve(column: str, **cells: object) -> dict[float, float]:
    return {row[column]: row["top1"] for row in select(csv_rows.read(RESULTS / "paper.csv"), **cells)}


def _panels(x_label: str, y_label: str, our_title: str, their_title: str) -> tuple[Figure, Axes, Axes]:
    figure = Figure(figsize=(12, 3.6), layout="constrained")
    ours, theirs = figure.subplots(1, 2)
    ours.set(title=f"ours: {our_title}", xlabel=x_label, ylabel=y_label)
    theirs.set(title=f"the paper's {their_title}: ResNet-50 on ImageNet", xlabel=x_label)
    return figure, ours, theirs


def _use_powers_of_two(axes: Axes) -> None:
    if axes.dataLim.x1 > 0:  # an empty axis cannot be logarithmic
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter("{x:g}")
