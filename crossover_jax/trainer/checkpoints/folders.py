"""The folders of a run's checkpoints: which are there, and moving them out of the way."""

import pathlib
from collections.abc import Sequence

from crossover_jax.trainer import processes

FOLDER = "checkpoints"
DAMAGED = "damaged"


def steps(workdir: pathlib.Path) -> list[int]:
    """The steps that have a checkpoint, damaged or not. Unfinished checkpoints have other names and are not listed."""
    folder = workdir / FOLDER
    return sorted(int(path.name) for path in folder.iterdir() if path.name.isdigit()) if folder.is_dir() else []


def set_aside(workdir: pathlib.Path, damaged: Sequence[int]) -> None:
    """Move damaged checkpoints aside so that new ones can take their names. All processes must call this."""
    for step in damaged if processes.is_first() else ():
        for i in range(1000):
            target = workdir / DAMAGED / (f"{step}.{i}" if i else str(step))
            if not target.exists():
                target.parent.mkdir(exist_ok=True)
                (workdir / FOLDER / str(step)).rename(target)
                break
    processes.failures(None)  # wait until process 0 is done
