"""The folder of a run: opened and locked by one process, with the rows of metrics so far."""

import contextlib
import fcntl
import json
import os
import pathlib
from collections.abc import Iterator
from typing import Any

from crossover_jax.trainer import processes
from crossover_jax.trainer.files.paths import local_path

Row = dict[str, Any]
METRICS = "metrics.jsonl"
CONFIG = "config.json"
STATUS = "status.json"
OF_SEGMENT = "eval/consensus/"  # how the key of a segment's consensus distance begins


def open_workdir(path: str | os.PathLike) -> pathlib.Path:
    """The folder, created if it is missing. Raises `ValueError` if it is not a folder or not writable."""
    workdir = local_path("workdir", path)
    try:
        workdir.mkdir(parents=True, exist_ok=True)
        (workdir / METRICS).touch()
    except OSError as error:
        raise ValueError(f"`workdir` must be a folder that can be written, got {path}: {error.strerror}.") from None
    return workdir


def require_no_rows(workdir: pathlib.Path) -> None:
    """Raise `ValueError` if the folder has metrics of a run that cannot be resumed."""
    if (workdir / METRICS).stat().st_size:
        raise ValueError(
            f"`workdir` must not hold the {METRICS} of a run without checkpoints, got {workdir}: name another one."
        )


@contextlib.contextmanager
def locked(workdir: pathlib.Path) -> Iterator[None]:
    """Lock `workdir` for this process. The system releases the lock however the process ends. Raises `ValueError`."""
    with open(workdir / "lock", "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ValueError(f"`workdir` must be of one run at a time, got {workdir} where another runs.") from None
        except OSError as error:  # a file system without locks
            processes.say(f"WARNING: two runs on {workdir} would not notice each other: {error.strerror}")
        yield


def all_rows(workdir: pathlib.Path) -> Iterator[Row]:
    """The rows as they were written; ignores a line that a dying process left unfinished."""
    for line in (workdir / METRICS).read_text(errors="replace").splitlines():
        with contextlib.suppress(ValueError, TypeError, KeyError):
            if (row := json.loads(line))["step"] > 0:
                yield row


def read_rows(workdir: pathlib.Path, last_step: int) -> list[Row]:
    """The rows up to `last_step`, each step once."""
    rows = []
    for row in all_rows(workdir):
        if (rows[-1]["step"] if rows else 0) < row["step"] <= last_step:
            rows.append(row)
    return rows


def append(path: pathlib.Path, text: str) -> None:
    """Append all of `text` or nothing. It is on disk when this returns, so no checkpoint is newer than its rows."""
    size = path.stat().st_size
    try:
        with open(path, "a") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        os.truncate(path, size)
        raise


@contextlib.contextmanager
def saying(what: str) -> Iterator[None]:
    """Log a warning if a file cannot be written, and let the run continue."""
    try:
        yield
    except OSError as error:
        processes.say(f"WARNING: {what} could not be written, the run goes on: {error.strerror}")


def rewrite(path: pathlib.Path, text: str) -> None:
    """Replace the contents of a file atomically."""
    new = path.with_suffix(".new")
    new.write_text(text)
    new.replace(path)
