"""The study's results as tables of text, for its page and its README. The first line of each is its head."""

import math
import statistics
from collections.abc import Sequence

from crossover_jax.trainer.reporting.intervals import paired
from experiments.paper import gap
from experiments.paper.arms import METHODS, Problem
from experiments.paper.claims import MEASURES, claims_of, final_scores, verdict
from experiments.studies.study import TUNING, Row, final_rows

Table = list[list[str]]
METHOD_NAMES = {"allreduce": "AllReduce", "crossover": "Crossover-SGD", "sgp": "SGP"}


def verdicts(problem: Problem, rows: Sequence[Row]) -> Table:
    """Each claim, and its verdict by each measure."""
    lines = [["claim", *MEASURES.values()]]
    for text, better, worse in claims_of(problem):
        cells = [verdict(final_scores(rows, better, name), final_scores(rows, worse, name)) for name in MEASURES]
        lines.append([text, *cells])
    return lines


def accuracies(problem: Problem, rows: Sequence[Row]) -> Table:
    """Means over the seeds, for every number of workers and batch size."""
    lines = [["workers", "batch size", *METHOD_NAMES.values()]]
    sizes = [(num_workers, problem.batch_sizes[0]) for num_workers in problem.workers]
    sizes += [(problem.workers[0], batch_size) for batch_size in problem.batch_sizes[1:]]
    for size in sizes:
        lines.append([*map(str, size), *(_accuracy(rows, problem.arm(method, *size)) for method in METHODS)])
    return lines


def _accuracy(rows: Sequence[Row], arm: str) -> str:
    if arm not in final_rows(rows):
        return ""
    of_workers, of_mean = (statistics.fmean(final_scores(rows, arm, name).values()) for name in MEASURES)
    rate = next(iter(final_rows(rows)[arm].values()))["learning_rate"]
    return f"{of_workers:.2f} / {of_mean:.2f} at {rate:g}"


def trials(rows: Sequence[Row]) -> Table:
    """Accuracy and loss of the averaged model on validation images."""
    arms = {"AllReduce": ("AllReduce", gap.BASELINE)} | {name: (name, f"SGD: {name}") for name in gap.trials(0.0)}
    for name, arm in (("AllReduce", gap.BASELINE), ("multi_gossip", gap.WINNER)):
        arms[f"{name}, {gap.MORE_WORKERS} workers"] = ("", f"{arm}, {gap.MORE_WORKERS} workers")
    lines = [["trial", "with LARS", "with SGD"]]
    for name, (with_lars, with_sgd) in arms.items():
        lines.append([name, _trial(rows, with_lars, gap.LARS_TRIAL_RATE), _trial(rows, with_sgd, gap.SGD_TRIAL_RATE)])
    return lines


def _trial(rows: Sequence[Row], arm: str, rate: float) -> str:
    for row in rows:
        if (row["arm"], row["stage"], row["learning_rate"]) == (arm, TUNING, rate):
            return "diverged" if row["accuracy"] == "" else f"{row['accuracy']:.2f} %, loss {row['loss']:.3f}"
    return ""


def remedy(rows: Sequence[Row]) -> Table:
    """The winner and the plain exchange on the test set, paired with AllReduce."""
    lines = [["minus AllReduce", "learning rate", "seeds", *MEASURES.values(), "loss, %"]]
    baseline_loss = final_scores(rows, gap.BASELINE, "loss")
    for arm in (gap.ONE_EXCHANGE, gap.WINNER):
        runs = final_rows(rows).get(arm, {})
        if seeds := runs.keys() & baseline_loss.keys():
            points = [
                paired(final_scores(rows, arm, name), final_scores(rows, gap.BASELINE, name)) for name in MEASURES
            ]
            percents = {seed: 100 * (runs[seed]["loss"] or math.nan) / baseline_loss[seed] for seed in seeds}
            differences = [*points, paired(percents, dict.fromkeys(seeds, 100.0))]
            rate = runs[min(seeds)]["learning_rate"]
            name = arm.removeprefix("SGD: ")
            lines.append([name, f"{rate:g}", str(len(seeds)), *(f"{each:.2f}" for each in differences)])
    return lines
