"""Writes a local file, or a folder of results on a disk or in a bucket: completely or not at all."""

import contextlib
import pathlib
import tempfile
from collections.abc import Callable, Iterator
from typing import BinaryIO

from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.paths import RunPath, is_bucket, plain_name
from crossover_jax.trainer.files.writers import unfinished

COMPLETION_MARKER = "README.md"  # uploaded last to mark the folder as complete, because a bucket cannot rename folders
MAX_IN_MEMORY_BYTES = 2**26  # files up to this size in bytes are uploaded from memory, in one request


@contextlib.contextmanager
def replacing(path: pathlib.Path) -> Iterator[BinaryIO]:
    """Open a file that replaces `path` atomically after the block. Of several writers, the last one wins."""
    with unfinished(path.parent) as own:
        with open(own, "wb") as file:
            yield file
        own.replace(path)


def check_vacant(out: RunPath) -> None:
    """Raise `ValueError` if `out` exists and is not an empty folder, or if it cannot be created."""
    try:
        if is_bucket(out):
            is_empty = not buckets.list_folder(out)
        else:
            is_empty = not (out.exists() and any(out.iterdir()))
            out.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ValueError(f"`OUT` must be a folder that can be written, got {out}: {error.strerror}.") from None
    if not is_empty:
        raise ValueError(f"`OUT` must be a new or an empty folder, got {out}, which is not empty: name another one.")


def publish(out: RunPath, fill: Callable[[pathlib.Path], None]) -> None:
    """Create the folder `out`, completely or not at all, from what `fill` writes into an empty local one.

    Raises `ValueError` or `BucketError`.
    """
    if not is_bucket(out):
        _rename_into_place(pathlib.Path(out), fill)
        return
    with tempfile.TemporaryDirectory(prefix="crossover-jax-") as scratch:
        fill(pathlib.Path(scratch))
        _upload(pathlib.Path(scratch), out)


def _rename_into_place(out: pathlib.Path, fill: Callable[[pathlib.Path], None]) -> None:
    """Let `fill` write a temporary folder, and rename it to `out`."""
    try:
        with unfinished(out.parent) as own:
            own.mkdir()
            with plain_name(own) as name:
                fill(pathlib.Path(name))
            own.rename(out)  # replaces an empty folder
    except OSError as error:
        raise ValueError(f"`OUT` must be a folder that can be written, got {out}: {error.strerror}.") from None


def _upload(folder: pathlib.Path, out: RunPath) -> None:
    """Upload a folder with its README last, and delete the uploaded part after an error."""
    files = sorted(
        (path for path in folder.rglob("*") if path.is_file()), key=lambda path: path == folder / COMPLETION_MARKER
    )
    try:
        for path in files:
            target = out.joinpath(*path.relative_to(folder).parts)
            if path.stat().st_size > MAX_IN_MEMORY_BYTES:
                buckets.upload_large(path, target)
            else:
                buckets.write(target, path.read_bytes())
    except BaseException:
        with contextlib.suppress(Exception):  # a failed clean-up must not hide the original error
            buckets.delete_folder(out, patience=0.0)
        raise
