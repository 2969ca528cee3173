"""The small files in the folder of a run: their names, and how they are read and written."""

import contextlib
import json
import os
import pathlib
import tempfile
from collections.abc import Iterator
from typing import Any

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.outputs import replacing
from crossover_jax.trainer.files.paths import RunPath, is_bucket

Row = dict[str, Any]
CHECKPOINTS = "checkpoints"
METRICS = "metrics.jsonl"
CONFIG = "config.json"
ORIGINS = "origins.json"
HOST = "host.json"  # marks a folder as one host's own, in a run without a shared one
PARTITION = "partition.json"
STATUS = "status.json"
FINISHED, DIVERGED = "finished", "diverged"  # values of "outcome" in status.json
WANDB_ID = "wandb_id"  # a resumed run continues the same run of Weights & Biases
SEGMENT_METRIC_PREFIX = "eval/consensus/"  # prefix of the metrics with each segment's consensus distance


def require_outside_checkpoints(name: str, folder: RunPath) -> None:
    """Raise `ValueError` if a folder for new results is among the checkpoints of a run, which deletes those."""
    real = folder if is_bucket(folder) else pathlib.Path(os.path.realpath(folder))

    def exists(path: RunPath) -> bool:
        return buckets.call_with_retries(path, path.exists) if is_bucket(path) else os.path.exists(path)

    for path in (real, *real.parents):
        is_checkpoint = path.name.isdigit() and exists(path / "record" / "metadata")
        is_inside = is_checkpoint or (path.name == CHECKPOINTS and exists(path.parent / METRICS))
        if is_inside and not exists(real / CHECKPOINTS):  # a run that is there already can still be resumed
            run = next((each.parent for each in (path, path.parent) if each.name == CHECKPOINTS), "its folder")
            raise ValueError(
                f"`{name}` must not be inside the checkpoints of a run, got {folder}: to resume that run, name {run}, "
                "and for anything new another folder."
            )


@contextlib.contextmanager
def local_copy(workdir: RunPath) -> Iterator[pathlib.Path]:
    """Provide a local folder with the metrics, config and status of a run, or of the runs one level below it."""
    if not is_bucket(workdir):
        yield pathlib.Path(workdir)
        return
    with tempfile.TemporaryDirectory() as scratch:
        copy = pathlib.Path(scratch) / workdir.name
        copy.mkdir()
        children = buckets.list_folder(workdir)
        is_run = any(child.name == METRICS for child in children)
        for run in [workdir] if is_run else children:
            for name in (METRICS, CONFIG, STATUS, PARTITION):
                buckets.download(run / name, copy / run.relative_to(workdir) / name)
        yield copy


def all_rows(workdir: RunPath) -> Iterator[Row]:
    """Yield the logged steps of metrics.jsonl, ignoring a line that a dying process left unfinished."""
    for line in (workdir / METRICS).read_bytes().decode(errors="replace").splitlines():
        with contextlib.suppress(ValueError, TypeError, KeyError):
            if (row := json.loads(line))["step"] > 0:
                yield row


def read_rows(workdir: RunPath, last_step: int) -> list[Row]:
    """Read the logged metrics up to `last_step`, each step once."""
    rows = []
    for row in all_rows(workdir):
        if (rows[-1]["step"] if rows else 0) < row["step"] <= last_step:
            rows.append(row)
    return rows


def append(path: pathlib.Path, text: str) -> None:
    """Append `text` to a file, or leave the file unchanged after an error.

    The text is flushed to disk before this returns, so a checkpoint is never ahead of the logged metrics.
    """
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
def warn_on_write_error(what: str) -> Iterator[None]:
    """Log a warning if a file cannot be written, and let the run continue."""
    try:
        yield
    except OSError as error:
        processes.say(f"WARNING: {what} could not be written, the run goes on: {error.strerror}")


def rewrite(path: pathlib.Path, text: str) -> None:
    """Replace the contents of a file atomically."""
    with replacing(path) as file:
        file.write(text.encode())


def record_outcome(workdir: pathlib.Path, outcome: str, best: str) -> None:
    """Write to status.json whether the run finished or diverged, and the name of its `Task.best` metric.

    The next start of the run removes both fields.
    """
    if processes.is_first():
        with warn_on_write_error(STATUS):
            status = json.loads((workdir / STATUS).read_text())
            rewrite(workdir / STATUS, json.dumps(status | {"outcome": outcome, "best": best}))
