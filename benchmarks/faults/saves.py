"""Tells from a run's folder whether a checkpoint is being written."""

import contextlib
import os
import pathlib
import re

from crossover_jax.trainer import checkpoints

UNFINISHED = re.compile(r"(\d+)\.orbax-checkpoint-tmp.*")


class SaveWatcher:
    """Sees the saves that begin after it was made, and not what a killed run has left unfinished."""

    def __init__(self, workdir: pathlib.Path):
        self._folder = workdir / checkpoints.FOLDER
        self._stale = self._unfinished()

    def saving(self) -> int | None:
        """The step whose checkpoint is being written."""
        now = self._unfinished()
        self._stale &= now
        return max((step for step, _ in now - self._stale), default=None)

    def _unfinished(self) -> set[tuple[int, int]]:
        """Steps and inodes of the checkpoints that have no final name yet."""
        found = set()
        with contextlib.suppress(FileNotFoundError), os.scandir(self._folder) as entries:
            for entry in entries:
                if match := UNFINISHED.fullmatch(entry.name):
                    found.add((int(match[1]), entry.inode()))
        return found
