"""Sends JSON values and files between the processes of a run, over the link that their devices use."""

import contextlib
import json
import os
import pathlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.trainer.processes.agreement import agreement, barrier
from crossover_jax.trainer.processes.arrays import fetch

MESSAGE_BYTES = 2**24


def gather_json(value: Any) -> list[Any]:
    """Return every process's `value`, by the processes' indices. All processes must call this."""
    encoded = json.dumps(value).encode()
    barrier()  # a process may have read its disk for longer than a collective waits
    longest = int(fetch(np.array([len(encoded)], np.int32)).max())
    gathered = fetch(np.frombuffer(encoded.ljust(longest), np.uint8))
    return [json.loads(bytes(row)) for row in gathered.reshape(-1, longest)]


def send_files(source: int, target: int, folder: pathlib.Path, names: Sequence[str]) -> None:
    """Copy the files and folders `names`, where they exist, from one process's `folder` into another's.

    All processes must call this, but only these two use their `folder`. If either fails, all raise.
    """
    sizes = {}
    with agreement():
        if jax.process_index() == source:
            paths = (path for name in names for path in (folder / name, *(folder / name).rglob("*")))
            sizes = {os.fspath(path.relative_to(folder)): path.stat().st_size for path in paths if path.is_file()}
    send, errors = _make_sender(source, target), []
    for name, size in gather_json(sizes)[source].items():
        for start in range(0, max(size, 1), MESSAGE_BYTES):
            data = np.zeros(min(size - start, MESSAGE_BYTES), np.uint8)
            if jax.process_index() == source:
                with _postponed(errors):
                    data[:] = np.fromfile(folder / name, np.uint8, data.size, offset=start)
            data = send(data) if size else data
            if jax.process_index() == target:
                with _postponed(errors):
                    _write_at(folder / name, start, data)
    with agreement():
        if errors:
            raise errors[0]


def _make_sender(source: int, target: int) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function of equally long arrays that gives `target` the one of `source`."""
    mesh = Mesh(np.array([jax.local_devices(process)[0] for process in range(jax.process_count())]), "process")
    # On GPUs, a permute can hang if a device has no part in it.
    pairs = [(source, target), *((i, i) for i in range(mesh.size) if i not in (source, target))]
    permute = partial(jax.lax.ppermute, axis_name="process", perm=pairs)
    program = jax.jit(jax.shard_map(permute, mesh=mesh, in_specs=P("process"), out_specs=P("process")))

    def send(data: np.ndarray) -> np.ndarray:
        with jax.transfer_guard("allow"):
            sent = jax.make_array_from_process_local_data(NamedSharding(mesh, P("process")), data)
            return np.asarray(program(sent).addressable_data(0))

    return send


def _write_at(path: pathlib.Path, start: int, data: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "ab" if start else "wb") as file:
        file.write(data.data)
        file.flush()
        os.fsync(file.fileno())


@contextlib.contextmanager
def _postponed(errors: list[Exception]) -> Iterator[None]:
    """Keep the block's error for later, since the other processes wait for this one in the next message."""
    try:
        yield
    except (OSError, ValueError) as error:
        errors.append(error)
