"""Lists, deletes and moves the folders of a run's checkpoints, on a disk or in a cloud storage bucket.

On a disk, a folder gets the number of its step as its name when it is complete. A bucket cannot rename folders: there
it has that name from the start, and is complete when it holds the file `COMMITTED`, which orbax writes last.
"""

import contextlib
import itertools
import os
import pathlib
import re
import shutil
from collections.abc import Sequence

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.paths import RunPath, is_bucket
from crossover_jax.trainer.files.workdir import CHECKPOINTS

FOLDER = CHECKPOINTS
DAMAGED = "damaged"
INDEX = "manifest.ocdbt"
COMMITTED = "commit_success.txt"
UNFINISHED = re.compile(r"[0-9]+\.(orbax-checkpoint-tmp.*|deleted)")  # on a disk
POSTPONED = ".ahead"  # marks a step after the one to which hosts without a shared folder went back


def steps(workdir: RunPath) -> list[int]:
    """List the steps that have a finished checkpoint, damaged or not."""
    return sorted(
        int(path.name) for path in _list_checkpoint_folders(workdir) if path.name.isdigit() and _is_finished(path)
    )


def delete(workdir: RunPath, step: int) -> None:
    """Delete a checkpoint without ever leaving a partial one listed. For a symlink, delete only the link."""
    path = workdir / FOLDER / str(step)
    if is_bucket(path):
        with contextlib.suppress(FileNotFoundError):  # a retry finds the file already deleted
            buckets.call_with_retries(path, (path / COMMITTED).unlink)
        _remove_folder(path)
    elif os.path.islink(path):
        path.unlink()
    else:
        _remove_folder(path.rename(path.with_name(f"{step}.deleted")))


def require_merged(workdir: RunPath, step: int) -> None:
    """Delete a new checkpoint and raise `OSError` if it lacks the index without which no array can be read.

    orbax only logs that it has not written one.
    """
    if not (workdir / FOLDER / str(step) / "state" / INDEX).exists():
        delete(workdir, step)
        raise OSError(f"orbax has not written its {INDEX}")


def delete_unfinished(workdir: RunPath) -> None:
    """Delete the leftovers of interrupted saves and deletions.

    The caller must hold the run's lock, which ensures that no other run is saving.
    """
    for path in _list_checkpoint_folders(workdir):
        if UNFINISHED.fullmatch(path.name) or (path.name.isdigit() and not _is_finished(path)):
            _remove_folder(path)


def set_aside(workdir: RunPath, damaged: Sequence[int]) -> None:
    """Move damaged checkpoints aside so that new ones can take their names. All processes must call this."""
    if processes.is_first():
        for step in damaged:
            move_to_damaged(workdir, step)
    processes.barrier()


def make_unfinished(workdir: pathlib.Path, step: int) -> pathlib.Path:
    """Make an empty folder that `delete_unfinished` takes for an interrupted save."""
    path = workdir / FOLDER / f"{step}.orbax-checkpoint-tmp"
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    return path


def postpone(workdir: pathlib.Path, first_step: int) -> list[int]:
    """Hide the checkpoints from `first_step` on, which other hosts lack, and return their steps."""
    later = [step for step in steps(workdir) if step >= first_step]
    for step in later:
        target = workdir / FOLDER / f"{step}{POSTPONED}"
        shutil.rmtree(target, ignore_errors=True)  # an earlier attempt at the same step
        (workdir / FOLDER / str(step)).rename(target)
    return later


def recall_postponed(workdir: pathlib.Path) -> None:
    """Undo `postpone`, because the host that lacked those steps may be gone now."""
    for path in list((workdir / FOLDER).glob(f"*{POSTPONED}")):
        if not path.with_suffix("").exists():
            path.rename(path.with_suffix(""))


def delete_postponed(workdir: pathlib.Path, last_step: float) -> None:
    """Delete the postponed checkpoints up to the `last_step` that all hosts have saved."""
    for path in list((workdir / FOLDER).glob(f"*{POSTPONED}")):
        if path.stem.isdecimal() and int(path.stem) <= last_step:
            with contextlib.suppress(OSError):  # it only takes up room
                _remove_folder(path.rename(path.with_suffix(".deleted")))


def move_to_damaged(workdir: RunPath, step: int) -> None:
    """Move one checkpoint into the folder of damaged ones, under a name that is still free."""
    source = workdir / FOLDER / str(step)
    names = itertools.chain([str(step)], (f"{step}.{i}" for i in itertools.count(1)))
    target = next(path for name in names if not (path := workdir / DAMAGED / name).exists())
    if is_bucket(workdir):
        buckets.copy_folder(source, target)
        delete(workdir, step)
    else:
        target.parent.mkdir(exist_ok=True)
        source.rename(target)


def _list_checkpoint_folders(workdir: RunPath) -> list[RunPath]:
    folder = workdir / FOLDER
    if is_bucket(folder):
        return buckets.list_folder(folder)
    if not folder.is_dir():
        return []
    return list(folder.iterdir())


def _is_finished(path: RunPath) -> bool:
    """Whether a checkpoint's numbered folder is completely written, as it always is on a disk."""
    if not is_bucket(path):
        return True
    return any(child.name == COMMITTED for child in buckets.list_folder(path))


def _remove_folder(path: RunPath) -> None:
    if is_bucket(path):
        buckets.delete_folder(path)
    else:
        shutil.rmtree(pathlib.Path(path))
