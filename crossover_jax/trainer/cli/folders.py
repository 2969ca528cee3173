"""Removes the folders that a command has created, if it fails with a user error before training begins."""

import contextlib
import os
import pathlib
import shutil
from collections.abc import Iterator

import jax

from crossover_jax.trainer.files.paths import is_bucket, run_path
from crossover_jax.trainer.files.storage import LEASE
from crossover_jax.trainer.files.workdir import CONFIG
from crossover_jax.trainer.run import USER_ERRORS


def missing_folders(workdir: str | os.PathLike) -> list[pathlib.Path]:
    """List the workdir and its parents that do not exist yet, innermost first. Empty for a bucket."""
    if is_bucket(run_path("workdir", workdir)):
        return []
    path = pathlib.Path(workdir)
    return [folder for folder in (path, *path.parents) if not os.path.lexists(folder)]


@contextlib.contextmanager
def removed_if_refused(new_folders: list[pathlib.Path], mistakes: tuple[type[Exception], ...] = ()) -> Iterator[None]:
    """Remove a run's newly created folders if the block raises a user error.

    A run of several processes keeps them, because its logs tell which process failed.
    """
    try:
        yield
    except (*USER_ERRORS, *mistakes):
        if new_folders and jax.process_count() == 1:
            with contextlib.suppress(OSError):  # another run has taken the folder, or one above it
                _remove(*new_folders)
        raise


def _remove(workdir: pathlib.Path, *parents: pathlib.Path) -> None:
    """Delete a workdir and its empty parents, unless a run has begun in it."""
    if (workdir / CONFIG).exists():  # the run has begun
        return
    (workdir / LEASE).touch(exist_ok=False)  # fails if another run, on any host, is being set up there
    shutil.rmtree(workdir)
    for folder in parents:
        folder.rmdir()
