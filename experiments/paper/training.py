"""Keeps the study's rows, and has the runner of `crossover-jax sweep` train the runs that have none."""

import contextlib
import pathlib
import shlex
from collections.abc import Sequence

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.sweep.cells import folder_name
from crossover_jax.trainer.sweep.slots import Slot
from experiments.paper.arms import ROOT, Problem, flags_of
from experiments.studies.runs import scores_of, trained_runs
from experiments.studies.study import KEY, Row, Run, Study, run_of

TRAIN = "experiments/train.py"
SCORES = ("accuracy", "workers_accuracy", "loss", "consensus_distance", "wire_bytes_per_step")
COLUMNS = (*KEY, *SCORES, "seconds", "code", "flags")


def stored_rows(problem: Problem, study: Study, results: pathlib.Path) -> list[Row]:
    """The rows of the study's arms. Raises `ValueError` if one was trained with other flags than it would be now."""
    rows = [row for row in csv_rows.read(results) if row["arm"] in study.arms]
    for row in rows:
        if other := set(shlex.split(row["flags"])) ^ set(flags_of(problem, study, run_of(row))):
            raise ValueError(
                f"`--results` must hold runs of this study, got {results}, where {row['arm']!r} differs in "
                f"{' '.join(sorted(other))}: name another file."
            )
    return rows


def train_missing(
    problem: Problem, study: Study, slots: Sequence[Slot], *, results: pathlib.Path, folder: pathlib.Path, data_dir: str
) -> None:
    """Append a row to `results` for each run that has none. One that has diverged has no scores."""
    rows = stored_rows(problem, study, results)
    results, folder = results.absolute(), folder.absolute()

    def flags_and_folder(run: Run) -> tuple[list[str], pathlib.Path]:
        flags = flags_of(problem, study, run)
        name = f"{folder_name(run.arm)}-{processes.digest(shlex.join(flags).encode())}"
        return [*flags, f"--config.dataset.data_dir={data_dir}"], folder / name

    with contextlib.chdir(ROOT):  # the flags name files of the clone
        for run, cell, seconds in trained_runs(study, rows, flags_and_folder, slots):
            scores = scores_of(cell.rows()[-1]) if cell.is_finished() else {}
            row = run._asdict() | {name: scores[name] for name in SCORES if name in scores}
            flags = shlex.join(flags_of(problem, study, run))
            rows.append(row | {"seconds": round(seconds), "code": processes.code_version(), "flags": flags})
            csv_rows.append(results, rows[-1:], COLUMNS)
