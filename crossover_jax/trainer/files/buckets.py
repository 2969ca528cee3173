"""Requests to Google Cloud Storage, with retries during an outage and short error messages."""

import contextlib
import logging
import pathlib
from collections.abc import Callable
from typing import TypeVar

import tenacity
from etils import epath

from crossover_jax.trainer import processes
from crossover_jax.trainer.files.paths import RunPath

T = TypeVar("T")
PATIENCE = 600.0  # seconds for which a run waits for its bucket
PAUSE = 2.0  # seconds between two attempts


class BucketError(Exception):
    """A bucket refuses a request, or has not answered for a long time."""


def call_with_retries(path: RunPath, request: Callable[[], T], patience: float | None = None) -> T:
    """Call `request`, and retry it for `patience` seconds while the bucket of `path` does not answer.

    Raises `BucketError`. `FileNotFoundError` is re-raised without a retry, because it shows that the bucket has
    answered.
    """
    logging.getLogger("gcsfs").setLevel(logging.CRITICAL)  # it logs a traceback for each error that it raises

    def warn_once(state: tenacity.RetryCallState) -> None:
        if state.attempt_number == 1 and state.outcome is not None:
            processes.say(f"WARNING: waiting for the bucket of {path}: {_summarize(state.outcome.exception())}")

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(_is_outage),
        stop=tenacity.stop_after_delay(PATIENCE if patience is None else patience),
        wait=tenacity.wait_fixed(PAUSE),
        before_sleep=warn_once,
        reraise=True,
    )
    try:
        return retrying(request)
    except (FileNotFoundError, BucketError, processes.Preempted):
        raise
    except Exception as error:  # gcsfs, aiohttp, requests and Google's libraries raise different types
        reason = _summarize(error)
        if _is_outage(error):
            raise BucketError(f"the bucket of {path} does not answer ({reason}): start again when it does.") from error
        raise BucketError(
            f"{path} must be in a bucket that exists and that this account may read and write, got {reason}; "
            "check its name and the credentials (`gcloud auth application-default login`)."
        ) from error


def _summarize(error: BaseException | None) -> str:
    return f"{type(error).__name__}: {(str(error).splitlines() or [''])[0][:300]}"


def _is_outage(error: BaseException) -> bool:
    """Whether a request's error is transient, and so worth a retry."""
    from gcsfs.retry import is_retriable

    status = getattr(error, "code", None)
    if isinstance(status, int):
        return status in (408, 429) or status >= 500
    return is_retriable(error) or isinstance(error, ConnectionError | TimeoutError)


def list_folder(folder: RunPath) -> list[RunPath]:
    """List a folder of a bucket. A folder without objects does not exist there, and counts as empty."""
    try:
        children = call_with_retries(folder, lambda: list(folder.iterdir()))
    except FileNotFoundError:
        return []
    # The listing may include a placeholder object for the folder itself.
    return [child for child in children if child.name and child != folder]


def copy_folder(source: RunPath, target: RunPath) -> None:
    """Copy a folder of a bucket to a new one. The server copies; nothing is downloaded."""
    import fsspec

    filesystem = fsspec.filesystem("gcs")
    call_with_retries(source, lambda: filesystem.copy(f"{source}/", f"{target}/", recursive=True))


def delete_folder(folder: RunPath, patience: float | None = None) -> None:
    """Delete all objects below a folder of a bucket."""
    assert isinstance(folder, epath.Path)
    with contextlib.suppress(FileNotFoundError):
        call_with_retries(folder, folder.rmtree, patience)


def download(source: RunPath, target: pathlib.Path) -> None:
    """Copy a small object to this machine, if it exists."""
    try:
        content = call_with_retries(source, source.read_bytes)
    except FileNotFoundError:
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content)


def upload(source: pathlib.Path, target: RunPath, patience: float | None = None) -> None:
    """Copy a small file into a bucket. Readers see the old object or the new one, never a part."""
    write(target, source.read_bytes(), patience)


def upload_large(source: pathlib.Path, target: RunPath) -> None:
    """Copy a file into a bucket, without holding it in memory."""
    import fsspec

    filesystem = fsspec.filesystem("gcs")
    try:
        call_with_retries(target, lambda: filesystem.put_file(str(source), str(target).removeprefix("gs://")))
    except FileNotFoundError:
        raise BucketError(f"{target} must be in a bucket that exists: create it, or name another.") from None


def write(target: RunPath, content: bytes, patience: float | None = None) -> None:
    """Create or replace a file in a bucket, retrying for `patience` seconds during an outage."""
    try:
        call_with_retries(target, lambda: target.write_bytes(content), patience)
    except FileNotFoundError:
        raise BucketError(f"{target} must be in a bucket that exists: create it, or name another.") from None
