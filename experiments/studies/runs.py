"""Trains the missing runs of a study as cells of `crossover-jax sweep`, and reads their scores."""

import contextlib
import pathlib
from collections.abc import Callable, Iterator, Sequence

from crossover_jax.sweeps.cells import Cell
from crossover_jax.sweeps.runner import train_cells
from crossover_jax.sweeps.slots import Slot
from experiments.studies.study import Row, Run, Study, missing_runs

SCORES = {  # a column, its key in a run's metrics, and its factor
    "step": ("step", 1),
    "epoch": ("epoch", 1),
    "train_loss": ("train/loss", 1),
    "accuracy": ("eval/mean/accuracy", 100),
    "loss": ("eval/mean/loss", 1),
    "bits_per_byte": ("bits_per_byte", 1),
    "workers_accuracy": ("eval/workers/accuracy", 100),
    "workers_accuracy_min": ("eval/workers/accuracy_min", 100),
    "consensus_distance": ("consensus_distance", 1),
    "wire_bytes_per_step": ("wire_bytes_per_step", 1),
}


def trained_runs(
    study: Study,
    rows: list[Row],
    flags_and_folder: Callable[[Run], tuple[list[str], pathlib.Path]],
    slots: Sequence[Slot],
) -> Iterator[tuple[Run, Cell, float]]:
    """Each run that has finished or diverged, with its seconds. The caller must add its row to `rows`.

    Raises `ValueError` at the end if any has failed otherwise.
    """
    runs: dict[Cell, Run] = {}

    def missing_cells() -> list[Cell]:
        cells = {}
        for run in missing_runs(study, rows):
            flags, folder = flags_and_folder(run)
            name = f"{run.stage}: {run.arm}, rate {run.learning_rate:g}, seed {run.seed}"
            cells[Cell(name, tuple(flags), folder)] = run
        runs.update(cells)
        return list(cells)

    failures = []
    with contextlib.closing(train_cells(missing_cells, slots)) as endings:
        for cell, seconds, failure in endings:
            if failure:
                failures.append(failure)
            else:
                yield runs[cell], cell, seconds
    if failures:
        raise ValueError(f"{len(failures)} runs have failed, and the same command tries them again: {failures[0]}")


def scores_of(metrics: Row) -> Row:
    """The columns of a study for a row of a run's metrics."""
    return {name: round(factor * metrics[key], 5) for name, (key, factor) in SCORES.items() if key in metrics}
