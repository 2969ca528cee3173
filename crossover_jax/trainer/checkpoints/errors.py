"""Classifies read errors: a checkpoint is either corrupt (`Damaged`) or inaccessible for now (`Unreadable`).

Only a damaged checkpoint may be moved aside in favour of an older one.
"""

import contextlib
import importlib.metadata
import os
import re
import traceback
from collections.abc import Iterable, Iterator

import jax

from crossover_jax.trainer.checkpoints.quiet import silence_orbax
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import RunPath, is_bucket

# tensorstore and XLA raise `ValueError` or `RuntimeError` for everything, with a status in the text.
NO_MEMORY = re.compile(r"RESOURCE_EXHAUSTED|[Oo]ut of memory|bad_alloc|can't start new thread")
NO_ACCESS = re.compile(
    r"\b(PERMISSION_DENIED|UNAUTHENTICATED|UNAVAILABLE|DEADLINE_EXCEEDED|ABORTED|CANCELLED):"
    r"|CURL error|Input/output error|Stale file handle|Transport endpoint"
)
NETWORK_PACKAGES = ("aiohttp", "fsspec", "gcsfs", "google", "requests", "urllib3")


class Damaged(Exception):
    """A checkpoint differs from what was saved."""


class Unreadable(OSError):
    """A checkpoint cannot be read for lack of memory, permission or connection. It may well be intact."""


@contextlib.contextmanager
def classify_read_errors(folder: RunPath, what: str = "it") -> Iterator[None]:
    """Turn the errors of a block that reads `what` of the checkpoint in `folder` into `Unreadable` or `Damaged`.

    Errors with any other cause, such as a change in orbax's API, are re-raised with their own type.
    """
    silence_orbax()
    try:
        yield
    except (Damaged, Unreadable, BucketError):
        raise
    except Exception as error:
        cause = next(filter(_is_machine_error, _error_chain(error)), None) or _find_access_error(folder)
        if cause is None and any(map(_is_file_error, _error_chain(error))):
            raise Damaged(f"{what} cannot be read: {_summary(error)}") from error
        if cause is None:
            error.add_note(f"This is no sign of damage, so the checkpoint {folder} is left as it is: {_orbax_hint()}.")
            raise
        advice = "check the permissions and the connection to its storage"
        if isinstance(cause, MemoryError) or NO_MEMORY.search(str(cause)):
            advice = "free memory, or shard the model over more devices"
        raise Unreadable(
            f"the checkpoint {folder} cannot be read here ({_summary(cause)}); it is left as it is: {advice}, and "
            "start again."
        ) from error


def describe_common_cause(errors: Iterable[Damaged]) -> str:
    """Return a hint if all checkpoints failed with the same error of a library, which damage seldom causes."""
    causes = [list(_error_chain(error))[-1] for error in errors]
    summaries = {re.sub(r"\d+", "", _summary(cause)) for cause in causes}  # they may name their steps
    if len(causes) < 2 or len(summaries) > 1 or isinstance(causes[0], Damaged):
        return ""
    return f" All fail alike ({_summary(causes[0])}): check that the folder was copied whole, and {_orbax_hint()}."


def clear_traceback_locals(error: Damaged) -> Damaged:
    """Clear the locals in an error's traceback, which would keep a damaged state in memory, and return the error."""
    for cause in _error_chain(error):
        traceback.clear_frames(cause.__traceback__)
    return error


def _orbax_hint() -> str:
    """Return the advice to try the orbax version that wrote the checkpoint."""
    version = importlib.metadata.version("orbax-checkpoint")
    return f"try the version of orbax-checkpoint that its record/metadata names; this is {version}"


def _is_file_error(error: BaseException) -> bool:
    """Whether missing, truncated or changed files can cause this error."""
    return isinstance(error, ValueError | LookupError | EOFError | OSError) or getattr(error, "code", None) == 404


def _is_machine_error(error: BaseException) -> bool:
    """Whether the error comes from memory, permissions or the network, and not from the checkpoint's content."""
    if isinstance(error, FileNotFoundError | NotADirectoryError | IsADirectoryError):
        return False
    if isinstance(error, OSError | MemoryError | jax.errors.JaxRuntimeError):
        return True
    if type(error).__module__.partition(".")[0] in NETWORK_PACKAGES:
        return getattr(error, "code", None) != 404
    return bool(NO_MEMORY.search(str(error)) or NO_ACCESS.search(str(error)))


def _error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and then each of its causes."""
    while error is not None:
        yield error
        error = error.__cause__


def _find_access_error(path: RunPath) -> OSError | None:
    """Return the error of the first file below `path` that cannot be opened. orbax may report it as missing."""
    if is_bucket(path):
        return None
    try:
        if os.path.isdir(path):
            return next(filter(None, map(_find_access_error, path.iterdir())), None)
        with open(path, "rb"):
            return None
    except OSError as error:
        return error if _is_machine_error(error) else None


def _summary(error: BaseException) -> str:
    """Return an error's type and the first line of its message."""
    first_line = str(error).partition("\n")[0].partition(" See full TensorStore")[0]
    return f"{type(error).__name__}: {first_line[:300]}".removesuffix(": ")
