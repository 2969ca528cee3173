"""Chooses the folder for each arm of a sweep. An arm is one combination of settings, and its runs are cells.

An existing folder is reused, with its results, if it is of the arm's settings and the files that its runs have read
are unchanged. Its name contains a digest of the settings, but that changes with the trainer's keys and defaults. So a
folder is also recognized by the settings with which its cells began.
"""

import contextlib
import json
import os
import pathlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.sweeps.arms import CURVE_FLAG, CURVE_KEY, CURVE_POINTS, load_settings
from crossover_jax.sweeps.cells import Start, read_start
from crossover_jax.sweeps.grid import LEARNING_RATE, parse_settings
from crossover_jax.sweeps.inputs import INPUTS, InputRecord, named_inputs
from crossover_jax.sweeps.plan import Arm, Plan, Sweep, read_pending, read_sweep
from crossover_jax.trainer import processes
from crossover_jax.trainer.files.workdir import STATUS
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.origins import origins_text

RUNS = pathlib.Path("runs")


class _Folder(NamedTuple):
    """An existing folder of an arm."""

    path: pathlib.Path
    starts: dict[str, Start]  # of its cells, by the names of their folders
    arms: list[Arm]  # to which the stored plans assign it


def default_workdir(plan: Plan) -> pathlib.Path:
    """Return the folder runs/sweep-DIGEST that already holds most of these arms, or else a new one."""
    new = RUNS / f"sweep-{processes.digest(repr([arm.digest for arm in plan.arms]).encode())}"
    unnamed = {path: _read_folders(path) for path in sorted(RUNS.glob("sweep-*")) if len(path.name) == len(new.name)}
    arms = [(arm, _start_of(arm.flags)) for arm in plan.arms]
    counts = {path: sum(bool(_find_folders(*arm, folders)) for arm in arms) for path, folders in unnamed.items()}
    return max(filter(counts.__getitem__, counts), key=counts.__getitem__, default=new)


def assign_folders(plan: Plan, workdir: pathlib.Path) -> Sweep:
    """Assign a folder to each arm of a plan, and record the arm's input files there."""
    folders = _read_folders(workdir)
    return Sweep(plan._replace(arms=[_assign_folder(arm, workdir, folders) for arm in plan.arms]), workdir)


def _assign_folder(arm: Arm, workdir: pathlib.Path, folders: list[_Folder]) -> Arm:
    """Find one arm's folder among `folders`, or add a new one to them. Record its input files there."""
    found = _find_folders(arm, _start_of(arm.flags), folders)
    unchanged = (folder for folder in found if not InputRecord(folder.path).changed_paths())
    if (folder := next(unchanged, None)) is None:
        folder = _Folder(_free_path(workdir, arm.folder), {}, [])
        folders.append(folder)  # for another arm of the same settings
    arm = _continue_in(folder, arm)
    record = InputRecord(folder.path)
    if not record.header:
        record.append(directory=os.getcwd(), unwatched=[cell.name for cell in _cells_in(folder.path)])
    base, settings = parse_settings(arm.flags)
    for source in named_inputs(base, as_json(load_settings(base, settings))):
        record.add(source)
    return arm


def _read_folders(workdir: pathlib.Path) -> list[_Folder]:
    """List the folders of a sweep's arms, the one with most runs first."""
    arms = []
    for read in (read_sweep, read_pending):
        with contextlib.suppress(ValueError, OSError):  # a damaged plan is written again
            arms += stored.plan.arms if (stored := read(workdir)) else []
    folders = []
    for path in filter(pathlib.Path.is_dir, sorted(workdir.glob("*"))):
        starts = {cell.name: start for cell in _cells_in(path) if (start := read_start(cell))}
        folders.append(_Folder(path, starts, [arm for arm in arms if arm.folder == path.name]))
    return sorted(folders, key=lambda folder: -len(folder.starts))


def _find_folders(arm: Arm, asked: Start, folders: Sequence[_Folder]) -> list[_Folder]:
    """List the folders of an arm's settings, first those that the stored plans give it."""
    found = [each for each in folders if f"-{arm.digest}" in each.path.name or _has_cells_of(arm, asked, each)]
    return sorted(found, key=lambda folder: not _is_planned(arm, folder))


def _has_cells_of(arm: Arm, asked: Start, folder: _Folder) -> bool:
    """Return whether a folder's cells began with the settings of this arm."""
    finals = [start for name, start in folder.starts.items() if name.startswith("rate" if arm.is_tuned else "seed")]
    if not all(_is_same_command(start, asked, is_tuned=arm.is_tuned) for start in finals):
        return False
    if _is_planned(arm, folder):
        return True
    # A folder that has neither a plan nor a record may be of an earlier state of the user's code.
    if not finals or not (folder.arms or (folder.path / INPUTS).exists()):
        return False
    # Without the flags, only these values tell `--config=NAME:A` from `--config=NAME:B`.
    return all(_has_same_preset(start, asked) and not start.retired_keys for start in finals)


def _is_planned(arm: Arm, folder: _Folder) -> bool:
    """Return whether a stored plan gives this folder to an arm of the same name and flags."""
    return any(old.name == arm.name and set(old.flags) ^ set(arm.flags) <= {CURVE_FLAG} for old in folder.arms)


def _is_same_command(start: Start, asked: Start, *, is_tuned: bool) -> bool:
    """Return whether the user has chosen the same preset and values, apart from what the sweep sets for each cell."""

    def select(given: Mapping[str, Any]) -> dict[str, Any]:
        of_cell = ("seed", LEARNING_RATE) if is_tuned else ("seed",)
        return {key: x for key, x in given.items() if key not in of_cell and (key, x) != (CURVE_KEY, CURVE_POINTS)}

    return start.preset == asked.preset and select(start.given) == select(asked.given)


def _has_same_preset(start: Start, asked: Start) -> bool:
    """Return whether the keys that a preset sets for one of the two have equal values."""
    keys = start.preset_keys | asked.preset_keys
    shared = (keys & start.values.keys() & asked.values.keys()) - start.given.keys()
    return all(start.values[key] == asked.values[key] for key in shared)


def _continue_in(folder: _Folder, arm: Arm) -> Arm:
    """Return the arm in this folder, with the tuning runs and the number of evaluations of the cells there."""
    arm = arm._replace(folder=folder.path.name)
    if folder.starts and not any(CURVE_KEY in start.given for start in folder.starts.values()):
        arm = arm._replace(flags=[flag for flag in arm.flags if flag != CURVE_FLAG])
    tuning = {name.split("-")[1]: start for name, start in folder.starts.items() if name.startswith("tuning-")}
    if arm.is_tuned and tuning and arm.validation_digest not in tuning:
        asked = _start_of([*arm.flags, *arm.validation_flags])
        digests = (digest for digest, start in tuning.items() if _is_same_command(start, asked, is_tuned=True))
        arm = arm._replace(validation_digest=next(digests, arm.validation_digest))
    return arm


def _start_of(flags: Sequence[str]) -> Start:
    """Return the settings with which a run of these flags would begin."""
    return Start.of(json.loads(origins_text(load_settings(*parse_settings(flags)))))


def _free_path(workdir: pathlib.Path, name: str) -> pathlib.Path:
    """Return a path of this name that is not taken yet, with a number if need be."""
    path, number = workdir / name, 1
    while path.exists():
        number += 1
        path = workdir / f"{name}-{number}"
    return path


def _cells_in(folder: pathlib.Path) -> list[pathlib.Path]:
    """List the workdirs of the runs that have started in an arm's folder."""
    return sorted(status.parent for status in folder.glob(f"*/{STATUS}"))
