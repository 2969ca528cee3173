"""The sweeps that decide the paper's claims, and their stored rows: one for each run."""

import pathlib
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crossover_jax.sweeps.grid import LEARNING_RATE, Grid, parse_settings, read_grid
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.csv_rows import Row

FOLDER = pathlib.Path(__file__).parent
ROOT = FOLDER.parents[1]
RESULTS = FOLDER.parent / "results"
DATASETS = sorted(path.stem for path in (FOLDER / "problems").glob("*.yaml"))
TUNING, FINAL = "tuning", "final"
COLUMNS = ("study", "arm", "stage", "learning_rate", "seed", "step", "accuracy", "loss", "flags")
RUN_KEYS = {"seed", LEARNING_RATE, "simulate", "dataset.eval_split", "dataset.data_dir"}  # may differ within an arm


class Study(NamedTuple):
    """A file for `crossover-jax sweep`, and into how many devices its runs divide a CPU."""

    file: str
    num_cpu_devices: int = 1


STUDIES = {
    "large_batch": Study("large_batch.yaml"),
    "workers_16": Study("workers_16.yaml"),
    "hierarchy_16": Study("hierarchy.yaml", num_cpu_devices=16),
    "workers_64": Study("workers_64.yaml"),
    "against_sgp": Study("against_sgp.yaml"),
    "hierarchy_64": Study("hierarchy.yaml", num_cpu_devices=64),
}


def grid_of(study: str, dataset: str, *, num_seeds: int | None = None, is_quick: bool = False) -> Grid:
    """A quick trial has two epochs, one seed and one learning rate, and leaves the test set unread."""
    grid = read_grid(FOLDER / STUDIES[study].file)
    grid.base = f"experiments/paper/problems/{dataset}.yaml"
    if is_quick:
        settings = {"epochs": "2.0", LEARNING_RATE: "4.0", "dataset.eval_split": "train[-2000:]"}
        grid = Grid(grid.base, shared=grid.shared | settings, arms=grid.arms, num_seeds=1)
    grid.num_seeds = num_seeds or grid.num_seeds
    return grid


def select(rows: Sequence[Row], **cells: object) -> list[Row]:
    """The rows that have these values."""
    return [row for row in rows if cells.items() <= row.items()]


def is_complete(study: str, grid: Grid, rows: Sequence[Row]) -> bool:
    return all(len(select(rows, study=study, arm=arm, stage=FINAL)) >= (grid.num_seeds or 1) for arm in grid.arms)


def read_rows(results: pathlib.Path, grids: Mapping[str, Grid]) -> list[Row]:
    """Raises `ValueError` if a row was not trained as its study's grid says."""
    rows = csv_rows.read(results)
    for number, row in enumerate(rows, start=2):
        if difference := _difference(row, grids):
            raise ValueError(
                f"`--results` must hold runs of these studies, got {results}, whose line {number} differs in "
                f"{difference}: name another file."
            )
    return rows


def _difference(row: Row, grids: Mapping[str, Grid]) -> str:
    if tuple(row) != COLUMNS:
        return "its columns"
    grid = grids.get(row["study"])
    if grid is None or row["arm"] not in grid.arms:
        return "its arm"
    base, settings = parse_settings(shlex.split(row["flags"]))
    if base != grid.base:
        return "--config"
    keys = {key for key, _ in settings.items() ^ (grid.shared | grid.arms[row["arm"]]).items()}
    return ", ".join(sorted(keys - RUN_KEYS))
