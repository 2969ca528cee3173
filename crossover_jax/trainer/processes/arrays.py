"""Converts between numpy arrays and global JAX arrays that span several processes."""

import collections
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding, Sharding

PyTree = Any
SMALL_SIZE = 1 << 16


def place(tree: PyTree, sharding: Sharding) -> PyTree:
    """Turn numpy values that all processes hold into global arrays. Each device takes its part; nothing is sent.

    (`jax.device_put` would compare the processes' values first, and wait for the slowest.)
    """

    def put(x):
        return jax.make_array_from_callback(np.shape(x), sharding, lambda index: np.asarray(x)[index])

    with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
        return jax.tree.map(put, tree)


def fetch(tree: PyTree) -> PyTree:
    """Gather global arrays into whole numpy arrays on every process. All processes must call this."""
    if jax.process_count() == 1:
        return jax.device_get(tree)
    leaves, structure = jax.tree.flatten(tree)
    fetched = {}
    for indices in _group_small_arrays(leaves):
        # A group of several arrays is packed into one all-gather. A single array is gathered as it is.
        group = [leaves[index] for index in indices]
        with jax.transfer_guard_device_to_host("allow"):  # this transfer is intended
            gathered = multihost_utils.process_allgather(_pack_arrays(group) if group[1:] else group[0], tiled=True)
        fetched |= zip(indices, _unpack_arrays(gathered, group) if group[1:] else [gathered], strict=True)
    return structure.unflatten(fetched[index] for index in range(len(leaves)))


def _group_small_arrays(leaves: list[Any]) -> list[list[int]]:
    """Group the indices of small arrays that can share one all-gather, whose overhead exceeds their size."""
    groups = collections.defaultdict(list)
    for index, leaf in enumerate(leaves):
        groups[(leaf.dtype, len(leaf), leaf.sharding.mesh) if _is_small_per_worker(leaf) else index].append(index)
    return list(groups.values())


def _is_small_per_worker(leaf: Any) -> bool:
    """Whether a leaf is a small array across processes that is sharded only along the axis of workers."""
    if not isinstance(leaf, jax.Array) or not isinstance(leaf.sharding, NamedSharding) or leaf.is_fully_addressable:
        return False
    spec = tuple(leaf.sharding.spec)
    return spec[:1] == ("worker",) and not any(spec[1:]) and 0 < leaf.size <= SMALL_SIZE


@jax.jit
def _pack_arrays(arrays: list[jax.Array]) -> jax.Array:
    """Flatten and concatenate arrays into one of shape `[workers, values]`."""
    return jnp.concatenate([array.reshape(len(array), -1) for array in arrays], axis=1)


def _unpack_arrays(whole: np.ndarray, arrays: list[jax.Array]) -> list[np.ndarray]:
    """Split a packed `[workers, values]` array back into the shapes of `arrays`."""
    ends = np.cumsum([math.prod(array.shape[1:]) for array in arrays])
    return [part.reshape(array.shape) for part, array in zip(np.split(whole, ends[:-1], axis=1), arrays, strict=True)]
