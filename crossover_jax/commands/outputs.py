"""Prepares the output files of commands, and keeps other output away from stdout."""

import contextlib
import os
import pathlib
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def stdout_to_stderr() -> Iterator[None]:
    """Redirect the standard output to the standard error, also that of native code such as Gloo."""
    sys.stdout.flush()
    original = os.dup(1)
    os.dup2(2, 1)
    try:
        yield
    finally:
        sys.stdout.flush()
        os.dup2(original, 1)
        os.close(original)


def prepare_output_file(flag: str, name: str) -> pathlib.Path:
    """Check that a flag names a local output file, create its folder, and return its path.

    Raises `ValueError` if there can be no such file.
    """
    file = pathlib.Path(name)
    if "://" in name:
        raise ValueError(f"`{flag}` must be a path of this machine, got {name}: write the file here and copy it.")
    if file.is_dir():
        raise ValueError(f"`{flag}` must name a file, got the folder {name}.")
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ValueError(f"`{flag}` must be in a folder that can be made, got {name}: {error.strerror}.") from None
    return file
