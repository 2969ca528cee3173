"""Trains a study as `crossover-jax sweep` does, and makes rows of its cells."""

import contextlib
import pathlib
import shlex
from collections.abc import Iterator

from crossover_jax.sweeps.arms import make_plan
from crossover_jax.sweeps.folders import assign_folders
from crossover_jax.sweeps.grid import LEARNING_RATE, Grid, parse_settings
from crossover_jax.sweeps.plan import Sweep
from crossover_jax.sweeps.results import collect_results, notes
from crossover_jax.sweeps.runner import train_cells
from crossover_jax.sweeps.slots import slots_of_machine
from crossover_jax.trainer.files.csv_rows import Row
from experiments.paper.studies import FINAL, ROOT, STUDIES, TUNING


def train(study: str, grid: Grid, folder: pathlib.Path, num_jobs: int | None) -> list[Row]:
    """Studies share the cells of equal arms in `folder`. Raises `ValueError` if a run fails, but not if it diverges."""
    num_devices = STUDIES[study].num_cpu_devices
    slots = slots_of_machine(num_jobs) if num_devices == 1 else [{"JAX_NUM_CPU_DEVICES": str(num_devices)}]
    workdir = folder.absolute() / f"devices-{num_devices}"
    with contextlib.chdir(ROOT):  # the flags name files of the clone
        sweep = assign_folders(make_plan(grid), workdir)
        failures = [ending.failure for ending in train_cells(sweep.missing_cells, slots) if ending.failure]
    if failures:
        raise ValueError(f"{len(failures)} runs have failed, and the same command tries them again: {failures[0]}")
    for note in notes(sweep, collect_results(sweep)):
        print(f"{STUDIES[study].file}: {note}")
    return list(rows_of(study, sweep))


def rows_of(study: str, sweep: Sweep) -> Iterator[Row]:
    """The scores are those of the averaged model. A run that has diverged has none."""
    for arm in sweep.plan.arms:
        final_cells = sweep.final_cells(arm).values()
        for cell in sweep.cells(arm):
            _, settings = parse_settings(cell.flags)
            metrics = cell.kept_row() if cell.is_finished() else None
            yield {
                "study": study,
                "arm": arm.name,
                "stage": FINAL if cell in final_cells else TUNING,
                "learning_rate": float(settings[LEARNING_RATE]),
                "seed": int(settings["seed"]),
                "step": metrics["step"] if metrics else "",
                "accuracy": round(100 * metrics["eval/mean/accuracy"], 5) if metrics else "",
                "loss": round(metrics["eval/mean/loss"], 5) if metrics else "",
                "flags": shlex.join(cell.flags),
            }
