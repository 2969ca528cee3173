"""The paper's claims as differences between two arms, paired over seeds, and the tables behind them."""

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crossover_jax.trainer.files.csv_rows import Row
from crossover_jax.trainer.reporting.intervals import paired
from experiments.paper import speed
from experiments.paper.studies import FINAL, TUNING, select

Table = list[list[str]]  # the first line is the head
GUESSING = 11.0  # percent; no data set here has fewer than ten classes


class Claim(NamedTuple):
    """In the paper, the arm `winner` leads the arm `loser` by `lead` points."""

    study: str
    winner: str
    loser: str
    lead: float


LARGE_BATCH = Claim("large_batch", "Crossover-SGD", "AllReduce", lead=0.78)  # its figure 7, at the largest batch
MANY_WORKERS = Claim("workers_64", "AllReduce", "Crossover-SGD", lead=1.56)  # its figure 8
AGAINST_SGP = Claim("against_sgp", "Crossover-SGD", "SGP", lead=0.92)


def has_diverged(row: Row) -> bool:
    """Also if its loss has stayed finite, but its model only guesses. Such a run keeps its score in all means."""
    return row["accuracy"] == "" or row["accuracy"] < GUESSING


def accuracies(rows: Sequence[Row], **cells: object) -> dict[int, float]:
    """By seed, of the rows with these values. NaN stands for a run without a score."""
    return {row["seed"]: math.nan if row["accuracy"] == "" else row["accuracy"] for row in select(rows, **cells)}


def tuning_curve(rows: Sequence[Row], study: str, arm: str) -> dict[float, float]:
    """The mean accuracy on validation images, by learning rate."""
    rows = select(rows, study=study, arm=arm, stage=TUNING)
    rates = sorted({row["learning_rate"] for row in rows})
    return {rate: statistics.fmean(accuracies(rows, learning_rate=rate).values()) for rate in rates}


def verdict(winner: Mapping[int, float], loser: Mapping[int, float], lead: float) -> str:
    """By the 95 % interval of the difference. "No difference" needs one that has zero, but not the paper's `lead`.

    >>> verdict({0: 90.0, 1: 91.1}, {0: 89.0, 1: 90.0}, lead=1.0)
    'reproduced: +1.05 ± 0.64 points'
    """
    if not winner.keys() & loser.keys():
        return "not run"
    difference = paired(winner, loser)
    if math.isnan(difference.mean):
        return "no verdict: a run diverged"
    if math.isinf(difference.half):
        return f"no verdict: {difference.mean:+.2f} points with one seed"
    if abs(difference.mean) > difference.half:
        word = "reproduced" if difference.mean > 0 else "not reproduced at this size"
    else:
        word = "no difference" if difference.mean + difference.half < lead else "not significant"
    return f"{word}: {difference:.2f} points"


def verdict_table(rows: Sequence[Row]) -> Table:
    def judge(claim: Claim) -> str:
        runs = select(rows, study=claim.study, stage=FINAL)
        return verdict(accuracies(runs, arm=claim.winner), accuracies(runs, arm=claim.loser), claim.lead)

    return [
        ["claim", "verdict"],
        ["At large batches, Crossover-SGD beats AllReduce", judge(LARGE_BATCH)],
        ["With 64 workers, AllReduce beats Crossover-SGD", judge(MANY_WORKERS)],
        ["Crossover-SGD scales better than SGP", f"in accuracy, {judge(AGAINST_SGP)}; in speed, {speed.verdict()}"],
    ]


def accuracy_table(rows: Sequence[Row], title: str, studies: Sequence[str]) -> Table:
    """A line for each arm of the studies. Diverged runs are counted over tuning and final runs."""
    rows = [row for study in studies for row in select(rows, study=study)]
    final_rows = select(rows, stage=FINAL)
    baselines = {arm: scores for arm in ("AllReduce", "SGP") if (scores := accuracies(final_rows, arm=arm))}
    lines = [[title, "learning rate", "seeds", "diverged", "accuracy, %", *(f"minus {arm}" for arm in baselines)]]
    for arm, rate in {row["arm"]: row["learning_rate"] for row in final_rows}.items():
        scores = accuracies(final_rows, arm=arm)
        num_diverged = sum(map(has_diverged, select(rows, arm=arm)))
        line = [arm, f"{rate:g}", str(len(scores)), str(num_diverged), f"{statistics.fmean(scores.values()):.2f}"]
        for baseline, baseline_scores in baselines.items():
            line.append("" if arm in ("AllReduce", baseline) else f"{paired(scores, baseline_scores):.2f}")
        lines.append(line)
    return lines


def batch_tables(rows: Sequence[Row]) -> list[Table]:
    return [accuracy_table(rows, "large batch", ["large_batch"])]


def worker_tables(rows: Sequence[Row]) -> list[Table]:
    tables = [accuracy_table(rows, f"{n} workers", [f"workers_{n}", f"hierarchy_{n}"]) for n in (16, 64)]
    return [*tables, accuracy_table(rows, "64 workers, more seeds", ["against_sgp"])]
