"""Chooses the folder for each arm of a sweep. An arm is one combination of settings, and its runs are cells.

A folder's name contains a digest of the arm's settings. An existing folder is reused, with its results, if the digest
matches and the files that its runs have read are unchanged.
"""

import json
import os
import pathlib

from crossover_jax.trainer import processes
from crossover_jax.trainer.files.workdir import STATUS
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.sweep.arms import CURVE_FLAG, load_settings, select_hashed_values
from crossover_jax.trainer.sweep.grid import LEARNING_RATE, parse_settings
from crossover_jax.trainer.sweep.inputs import InputRecord, named_inputs
from crossover_jax.trainer.sweep.plan import Arm, Plan, Sweep
from crossover_jax.trainer.sweep.staleness import differing_keys

RUNS = pathlib.Path("runs")


def default_workdir(plan: Plan) -> pathlib.Path:
    """Return the folder runs/sweep-DIGEST that already holds most of these arms, or else a new one."""
    # Two digests per arm: the current one at even indices, and that of version 0.6 at odd ones.
    digests = [digest for arm in plan.arms for digest in (arm.digest, _digest_of_format_1(arm))]
    counts = {
        path: sum(bool(_list_folders(path, digest)) for digest in digests) for path in sorted(RUNS.glob("sweep-*"))
    }
    unnamed = [path for path, count in counts.items() if count and len(path.name) == len(f"sweep-{digests[0]}")]
    new = RUNS / f"sweep-{processes.digest(repr(digests[::2]).encode())}"
    return max(unnamed, key=counts.__getitem__, default=new)


def assign_folders(plan: Plan, workdir: pathlib.Path) -> Sweep:
    """Assign a folder to each arm of a plan, and record the arm's input files there."""
    return Sweep(plan._replace(arms=[_assign_folder(arm, workdir) for arm in plan.arms]), workdir)


def _assign_folder(arm: Arm, workdir: pathlib.Path) -> Arm:
    """Find or create the folder of one arm, and record its input files there."""
    arm = _reuse_folder(arm, workdir) or _in_new_folder(arm, workdir)
    folder = workdir / arm.folder
    record = InputRecord(folder)
    if not record.header:
        record.append(digest=arm.digest, directory=os.getcwd(), unwatched=[cell.name for cell in _cells_in(folder)])
    base, settings = parse_settings(arm.flags)
    for source in named_inputs(base, as_json(load_settings(base, settings))):
        record.add(source)
    return arm


def _reuse_folder(arm: Arm, workdir: pathlib.Path) -> Arm | None:
    """Return the arm with an existing folder of the same settings and unchanged inputs, or None."""
    for folder in _list_folders(workdir, arm.digest):
        if not InputRecord(folder).changed_paths():
            return arm._replace(folder=folder.name)
    # Fall back to the folders of version 0.6, which used another digest and did not pass `CURVE_FLAG`.
    old_flags = [flag for flag in arm.flags if flag != CURVE_FLAG]
    cell_keys = {"seed", *parse_settings(arm.validation_flags)[1], *([LEARNING_RATE] if arm.is_tuned else [])}
    for folder in _list_folders(workdir, _digest_of_format_1(arm)):
        record = InputRecord(folder)
        matches_arm = not any(set(differing_keys(cell, old_flags)) - cell_keys for cell in _cells_in(folder))
        if matches_arm and record.header.get("digest", arm.digest) == arm.digest and not record.changed_paths():
            return arm._replace(folder=folder.name, flags=old_flags)
    return None


def _in_new_folder(arm: Arm, workdir: pathlib.Path) -> Arm:
    """Return the arm with a folder name that is not taken yet."""
    name, number = arm.folder, 1
    while (workdir / name).exists():
        number += 1
        name = f"{arm.folder}-{number}"
    return arm._replace(folder=name)


def _list_folders(workdir: pathlib.Path, digest: str) -> list[pathlib.Path]:
    """List the folders whose names contain a digest of settings, the one with most runs first."""
    return sorted(workdir.glob(f"*-{digest}*"), key=lambda folder: (-len(_cells_in(folder)), folder))


def _cells_in(folder: pathlib.Path) -> list[pathlib.Path]:
    """List the workdirs of the runs that have started in an arm's folder."""
    return sorted(status.parent for status in folder.glob(f"*/{STATUS}"))


def _digest_of_format_1(arm: Arm) -> str:
    """Compute the hash by which version 0.6 named an arm's folder, from its values and their files."""
    values = select_hashed_values(load_settings(*parse_settings([flag for flag in arm.flags if flag != CURVE_FLAG])))
    settings = {key: value for key, value in values.items() if key != "seed"}
    names = [value for key, value in sorted(settings.items()) if isinstance(value, str) and "dataset." not in key]
    paths = [path for name in names if os.path.isfile(path := name.rpartition(":")[0] or name)]
    contents = (pathlib.Path(path).read_bytes() for path in paths)
    return processes.digest(json.dumps(settings, sort_keys=True).encode(), *contents)
