"""The paper's claims as differences between two arms, paired over seeds."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crossover_jax.trainer.reporting.intervals import paired
from experiments.paper.arms import Problem
from experiments.studies.study import Row, final_rows

MEASURES = {"workers_accuracy": "mean of the workers", "accuracy": "averaged model"}  # the paper reports the first


class Claim(NamedTuple):
    text: str
    better: str
    worse: str


def claims_of(problem: Problem) -> list[Claim]:
    most = problem.workers[-1]
    largest = problem.batch_sizes[-1]
    crossover = problem.arm("crossover", most)
    large_batch = problem.arm("crossover", batch_size=largest)
    return [
        Claim(f"With {most} workers, AllReduce beats Crossover-SGD", problem.arm("allreduce", most), crossover),
        Claim(f"With {most} workers, Crossover-SGD beats SGP", crossover, problem.arm("sgp", most)),
        Claim("The hierarchy wins accuracy back", problem.arm("crossover"), crossover),
        Claim("Segments help", crossover, problem.arm("crossover_no_segment", most)),
        Claim("Load balancing helps", crossover, problem.arm("crossover_no_load_balance", most)),
        Claim("Both together help", crossover, problem.arm("crossover_no_load_balance_no_segment", most)),
        Claim(
            f"At batch {largest}, Crossover-SGD beats AllReduce", large_batch, problem.arm("allreduce", None, largest)
        ),
        Claim(f"At batch {largest}, Crossover-SGD beats SGP", large_batch, problem.arm("sgp", None, largest)),
    ]


def final_scores(rows: Sequence[Row], arm: str, measure: str) -> dict[int, float]:
    """An arm's accuracies by seed; NaN for a run that diverged."""
    runs = final_rows(rows).get(arm, {})
    return {seed: math.nan if row[measure] == "" else row[measure] for seed, row in runs.items()}


def verdict(better: Mapping[int, float], worse: Mapping[int, float]) -> str:
    """Whether the 95 % interval of the difference in points excludes zero.

    >>> verdict({0: 90.0, 1: 91.1}, {0: 89.0, 1: 90.0})
    'holds: +1.05 ± 0.64'
    """
    if not better.keys() & worse.keys():
        return "not run"
    difference = paired(better, worse)
    if math.isnan(difference.mean):
        return "undecided: a run diverged"
    if math.isinf(difference.half):
        return f"undecided: {difference.mean:+.2f} with one seed"
    if abs(difference.mean) <= difference.half:
        return f"undecided: {difference:.2f}"
    return f"{'holds' if difference.mean > 0 else 'fails'}: {difference:.2f}"
