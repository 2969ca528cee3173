"""Whether the processes of a run, which may be on many hosts, see the same folder."""

import contextlib
import os
import pathlib
import secrets

import jax
import numpy as np

from crossover_jax.trainer import processes


def is_shared(folder: pathlib.Path) -> bool:
    """Test with a marker file whether all processes see the same `folder`. All processes must call this."""
    # A new name each time: NFS remembers for a minute that a file was missing.
    mark = folder / f"shared.{processes.fetch(np.array([secrets.randbits(32)], np.uint32))[0]}"
    if processes.is_first():
        with contextlib.suppress(OSError):  # without a marker, the folder counts as not shared
            folder.mkdir(parents=True, exist_ok=True)
            mark.touch()
    processes.barrier()
    is_missing = processes.any_process(not os.path.exists(mark))
    if processes.is_first():
        with contextlib.suppress(OSError):
            mark.unlink()
    return not is_missing


def is_shared_by_some(folder: pathlib.Path) -> bool:
    """Test with marker files whether any two processes see the same `folder`. All processes must call this."""
    marks = [folder / f"shared.{number}" for number in processes.fetch(np.array([secrets.randbits(32)], np.uint32))]
    own = marks.pop(jax.process_index())
    with contextlib.suppress(OSError):  # taking the folder's lock reports that
        own.touch()
    processes.barrier()
    is_seen = processes.any_process(any(map(os.path.exists, marks)))
    with contextlib.suppress(OSError):
        own.unlink()
    return is_seen
