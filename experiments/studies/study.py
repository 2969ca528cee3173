"""Defines what a study compares, and which of its runs are missing.

A study compares arms: named overrides of one config. First, each arm is tuned with the same learning rates and the same
few seeds. It trains on a part of the training set; the score is the averaged model's accuracy on the rest, or bits per
byte for text. If an arm's best learning rate is at an end of the grid, all arms of its problem get another one beyond
it. Then each arm trains with its best on the whole training set, over the study's seeds, and the test set is read once,
at the end. Text always trains on "train", tunes on "validation" and ends on "test".

Nothing is tuned if arms use learning rates from another study, or if there is only one rate.
"""

import importlib.util
import pathlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import ml_collections
import numpy as np

from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.settings.checks import with_all_keys

Row = dict[str, Any]
TUNING, FINAL = "tuning", "final"
RESULTS = pathlib.Path(__file__).parents[1] / "results"
HELD_OUT = 10_000  # examples at the end of the training set, on which arms are tuned
FIRST_TUNING_SEED = 1000  # final runs use lower seeds
WIDER = 3  # how many learning rates may be added beyond each end of the grid
KEY = ("arm", "stage", "learning_rate", "seed")


class Arm(NamedTuple):
    """One of the compared variants."""

    problem: str  # arms of one problem are tuned on the same learning rates
    overrides: Mapping[str, Any]  # of the config, by dotted keys
    rate_of: str | None = None  # the arm whose learning rate this one uses instead of being tuned


class Study(NamedTuple):
    """What `get_study()` in a study's file returns."""

    config: ml_collections.ConfigDict  # shared by all arms
    arms: Mapping[str, Arm]
    learning_rates: Sequence[float]  # ascending; with a single one, all arms use it
    tuning_seeds: int = 3
    seeds: int = 10  # for final runs
    curve: int = 5  # rows of the training loss; only the first run of each arm and rate keeps more than the last
    rates_of: str | None = None  # the study whose results give the learning rates of arms with the same names


class Run(NamedTuple):
    """A cell of the grid, named as in the CSV."""

    arm: str
    stage: str
    learning_rate: float
    seed: int


def load_study(path: pathlib.Path) -> Study:
    """The result of `get_study()` in a Python file."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.get_study()


def select_arms(arms: Mapping[str, Arm], names: Sequence[str]) -> Mapping[str, Arm]:
    """These arms, and the arms whose learning rates they use. Raises `ValueError` for an unknown name."""
    if unknown := [name for name in names if name not in arms]:
        raise ValueError(f"the arm must be among {', '.join(arms)}, got {unknown[0]!r}.")
    lenders = [arms[name].rate_of for name in names]
    return {name: arm for name, arm in arms.items() if name in names or name in lenders}


def missing_runs(study: Study, rows: Sequence[Row]) -> list[Run]:
    """The runs of the next stage that have no row: tuning until no grid needs widening, then the final runs."""
    done = {tuple(row[name] for name in KEY) for row in rows}
    grids = {problem: grid_of(study, rows, problem) for problem in {arm.problem for arm in study.arms.values()}}
    tuning = [
        Run(name, TUNING, rate, FIRST_TUNING_SEED + i)
        for name, arm in study.arms.items()
        if arm.rate_of is None and study.rates_of is None and len(study.learning_rates) > 1
        for rate in grids[arm.problem]
        for i in range(study.tuning_seeds)
    ]
    if left := [run for run in tuning if run not in done]:
        return left
    final = (
        Run(name, FINAL, final_rate(study, rows, name), seed) for name in study.arms for seed in range(study.seeds)
    )
    return [run for run in final if run not in done]


def grid_of(study: Study, rows: Sequence[Row], problem: str) -> list[float]:
    """The current learning rates of a problem: wider than the study's if an arm was best at an end."""
    first_grid = study.learning_rates
    grid = list(first_grid)
    names = [name for name, arm in study.arms.items() if arm.problem == problem and arm.rate_of is None]
    means = {name: tuning_scores(rows, name) for name in names}
    for _ in range(2 * WIDER):
        whole = [means[name] for name in names if all(rate in means[name] for rate in grid)]
        best = [max(grid, key=of_rate.__getitem__) for of_rate in whole]
        if grid[-1] in best and grid[-1] < 2**WIDER * first_grid[-1]:
            grid.append(2 * grid[-1])
        elif grid[0] in best and grid[0] > first_grid[0] / 2**WIDER:
            grid.insert(0, grid[0] / 2)
    return grid


def tuning_scores(rows: Sequence[Row], arm: str) -> dict[float, float]:
    """An arm's score by learning rate, higher is better: accuracy, or else minus the bits per byte or the loss.

    Means over the tuning seeds. A run that diverged has accuracy zero, or else an infinite loss.
    """
    column = score_column(rows)
    found: dict[float, dict[int, float]] = {}
    for row in rows:  # the last row of a run wins
        if (row["arm"], row["stage"]) == (arm, TUNING):
            found.setdefault(row["learning_rate"], {})[row["seed"]] = (
                (row.get(column) or 0.0) if column == "accuracy" else -(row.get(column) or np.inf)
            )
    return {rate: float(np.mean(list(of_seeds.values()))) for rate, of_seeds in found.items()}


def score_column(rows: Sequence[Row]) -> str:
    """Bits per byte for text, else accuracy, and the loss for a task without one."""
    columns = (column for column in ("bits_per_byte", "accuracy", "loss") if any(row.get(column) for row in rows))
    return next(columns, "accuracy")


def final_rate(study: Study, rows: Sequence[Row], arm: str) -> float:
    """The learning rate of an arm's final runs. Raises `ValueError` if it is not known yet."""
    if len(study.learning_rates) == 1:
        return study.learning_rates[0]
    if study.rates_of is not None:
        there = csv_rows.read(RESULTS / f"{study.rates_of}.csv")
        found = final_rows(there).get(arm)
        if not found:
            raise ValueError(f"{arm!r} must have final runs in {study.rates_of}.csv, whose learning rate it takes.")
        return next(iter(found.values()))["learning_rate"]
    lender = study.arms[arm].rate_of or arm
    means = tuning_scores(rows, lender)
    if not means:
        raise ValueError(f"{lender!r} must be tuned before a run of {arm!r} is trained to its end: it has no row.")
    return max(means, key=means.__getitem__)


def final_rows(rows: Sequence[Row]) -> dict[str, dict[int, Row]]:
    """The last row of each final run, by arm and seed. Leaves out runs with an earlier learning rate of their arm."""
    final = [row for row in rows if row["stage"] == FINAL]
    rates = {row["arm"]: row["learning_rate"] for row in final}  # the last one wins
    found: dict[str, dict[int, Row]] = {arm: {} for arm in rates}
    for row in final:
        if row["learning_rate"] == rates[row["arm"]]:
            found[row["arm"]][row["seed"]] = row
    return found


def run_config(study: Study, run: Run) -> ml_collections.ConfigDict:
    """The config of a run, without its seed and learning rate. Raises `KeyError` for an unknown key."""
    config = study.config.copy_and_resolve_references()
    config.simulate, config.period = "yes", 1
    config.update_from_flattened_dict(dict(study.arms[run.arm].overrides))
    config = with_all_keys(config)
    if run.stage != TUNING or not has_splits(config):
        return config
    if config.dataset.name == "text":  # `eval_split` is a part of "test"
        config.dataset.eval_split = config.dataset.eval_split.replace("test", "validation")
    else:
        config.dataset.train_split, config.dataset.eval_split = f"train[:-{HELD_OUT}]", f"train[-{HELD_OUT}:]"
    return config


def has_splits(config: ml_collections.ConfigDict) -> bool:
    """Whether tuning can have data of its own. A task and --data have one set of held-out data."""
    return config.task is None and config.dataset.name != "files"


def is_first(run: Run) -> bool:
    return run.seed in (0, FIRST_TUNING_SEED)


def run_of(row: Row) -> Run:
    return Run(*(row[name] for name in KEY))
