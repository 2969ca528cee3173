"""Limits on the time and memory of saving a checkpoint, and warnings about slow saves and small disks."""

import math
import os
import shutil
from typing import Any

import jax
import orbax.checkpoint as ocp
from tqdm import tqdm

from crossover_jax._base.units import format_bytes
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import omissions
from crossover_jax.trainer.files.paths import RunPath, is_bucket
from crossover_jax.trainer.hardware import memory

PyTree = Any
GB = 10**9
CHUNK_BYTES = 2**24  # bytes that are compressed together, and so the least that an export must read at once
TIMEOUT = 1200  # seconds for any save, as in orbax
MIN_WRITE_RATE = 20e6  # the lowest total write rate, in bytes per second, that the timeout allows for
NOTICE_VARIABLE = "CROSSOVER_JAX_NOTICE"  # seconds between SIGTERM and the kill; the launch files set it
DEFAULT_NOTICE = 30.0  # that of Kubernetes, and of Slurm's KillWait


def timeout(num_bytes: int) -> int:
    """Return the seconds after which a save of this size counts as failed.

    >>> timeout(771 * 10**9) // 3600
    11
    """
    return TIMEOUT + math.floor(num_bytes / MIN_WRITE_RATE)


def concurrent_write_gigabytes(state: PyTree) -> int:
    """Return how many gigabytes orbax may compress and write at once. The limit must exceed the largest shard."""
    return max(map(memory.bytes_per_chip, jax.tree.leaves(state)), default=0) // GB + 1


def concurrent_read_gigabytes(state: PyTree) -> int:
    """Return how many gigabytes orbax may read at once. A shard counts with all its chunks, up to its whole leaf."""
    return max(map(memory.num_bytes, jax.tree.leaves(state)), default=0) // GB + 1


def chunked_save_args(tree: PyTree) -> PyTree:
    """Return `SaveArgs` that limit chunks to `CHUNK_BYTES`. By default, a chunk is a device's shard, up to 2 GB."""
    return jax.tree.map(
        lambda leaf: ocp.SaveArgs(chunk_byte_size=CHUNK_BYTES if leaf.nbytes > CHUNK_BYTES else None), tree
    )


def read_grace_period() -> float:
    """Return the seconds between SIGTERM and the kill, as the environment gives them."""
    try:
        return float(os.environ.get(NOTICE_VARIABLE) or DEFAULT_NOTICE)
    except ValueError:
        raise ValueError(
            f"{NOTICE_VARIABLE} must be a number of seconds, got {os.environ[NOTICE_VARIABLE]!r}."
        ) from None


def report_save(num_bytes: int, seconds: float, notice_seconds: float) -> None:
    """Log a save's size and duration, and warn if it outlasts the grace period. Small saves are not printed."""
    cost = f"a checkpoint holds {format_bytes(num_bytes)}, and saving it took {seconds:.1f} s"
    with tqdm.external_write_mode():
        if seconds > notice_seconds:
            processes.say(
                f"WARNING: {cost}. A kill {notice_seconds:g} s after SIGTERM would lose the steps since the last one: "
                f"ask the scheduler for a longer notice and set {NOTICE_VARIABLE} to it, or use faster storage."
            )
        else:
            processes.say(cost, shown=num_bytes >= omissions.LARGE)


def warn_of_small_disk(workdir: RunPath, num_bytes: int, keep: int) -> None:
    """Warn if the disk lacks room for the kept checkpoints, the best one, and the one that is being written."""
    if is_bucket(workdir):
        return
    free = shutil.disk_usage(workdir).free
    if free < (keep + 2) * num_bytes:
        processes.say(
            f"WARNING: {workdir} has {format_bytes(free)} free, and may have to hold {keep + 2} checkpoints of up to "
            f"{format_bytes(num_bytes)}: make room, or lower `config.checkpoint.keep`."
        )
