"""Gathers values from the processes of `doctor`. All of them must call these functions in the same order."""

import json
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils


def from_each_process(value: Any) -> list[Any]:
    """Gather a JSON-serializable value from every process."""
    if jax.process_count() == 1:
        return [value]
    encoded = json.dumps(value).encode()
    longest = int(multihost_utils.process_allgather(np.int32(len(encoded))).max())
    rows = multihost_utils.process_allgather(np.frombuffer(encoded.ljust(longest), np.uint8))
    return [json.loads(bytes(row)) for row in rows]


def find_maximum(value: float) -> float:
    """Return the largest value of all processes."""
    return float(multihost_utils.process_allgather(np.float32(value)).max())


def on_host(tree: Any) -> Any:
    """Convert a tree of arrays to numpy, and gather the shards that other processes hold."""

    def whole(x: jax.Array) -> np.ndarray:
        return np.asarray(x if x.is_fully_addressable else multihost_utils.process_allgather(x, tiled=True))

    return jax.tree.map(whole, jax.block_until_ready(tree))


def cpu() -> jax.Device:
    """Return this process's CPU device, which computes the reference results."""
    return jax.local_devices(backend="cpu")[0]
