"""Arrays that span many processes: placed without communication, and fetched whole."""

from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Sharding

PyTree = Any


def place(tree: PyTree, sharding: Sharding) -> PyTree:
    """Turn numpy values that all processes hold into global arrays. Each device takes its part; nothing is sent.

    (`jax.device_put` would compare the processes' values first, and wait for the slowest.)
    """

    def put(x):
        return jax.make_array_from_callback(np.shape(x), sharding, lambda index: np.asarray(x)[index])

    with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
        return jax.tree.map(put, tree)


def fetch(tree: PyTree) -> PyTree:
    """Global arrays as numpy arrays, whole on every process; all processes must call it."""
    if jax.process_count() == 1:
        return jax.device_get(tree)
    with jax.transfer_guard_device_to_host("allow"):  # this transfer is intended
        return multihost_utils.process_allgather(tree, tiled=True)
