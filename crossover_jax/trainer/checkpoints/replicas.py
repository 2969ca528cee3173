"""Deduplicates the leaves of a large checkpoint that are equal on all workers, as under AllReduce or DiLoCo.

The record lists these leaves under "stored_once". Its shapes and checksums remain those of all workers, so a restored
state is verified like any other. Nothing here moves a leaf between devices, for workers may be far apart.
"""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import flatten
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import omissions
from crossover_jax.trainer.checkpoints.checksums import per_worker_checksums

PyTree = Any
KEY = "stored_once"
OUTER_STEP_PREFIXES = ("algorithm/slow", "algorithm/outer")
ALLREDUCE_PREFIXES = ("params", "algorithm")


def find_equal_leaves(state: PyTree, algorithm: str | None = None) -> list[str]:
    """Return the names of the leaves to store once because all workers have the same. All processes must call this."""
    names, leaves, _ = flatten(state)
    pairs = zip(names, leaves, strict=True)
    prefixes = ALLREDUCE_PREFIXES if algorithm == "allreduce" else OUTER_STEP_PREFIXES
    candidates = {name: x for name, x in pairs if name.startswith(prefixes) and len(x) > 1 and x.size}
    if not candidates or sum(leaf.nbytes for leaf in leaves) < omissions.LARGE:
        return []
    sums = processes.fetch(per_worker_checksums(list(candidates.values())))
    return [name for name, own in zip(candidates, sums, strict=True) if (own == own[:1]).all()]


def deduplicate(state: PyTree, names: Collection[str]) -> PyTree:
    """Reduce the named leaves of a state, or of its shapes, to one copy `[1, ...]` that is replicated over workers."""
    all_names, leaves, treedef = flatten(state)
    return treedef.unflatten(
        _deduplicate_leaf(x) if name in names else x for name, x in zip(all_names, leaves, strict=True)
    )


def repeat_for_workers(stored: PyTree, like: PyTree) -> PyTree:
    """Repeat the leaves that were stored once for every worker, with the shardings of `like`."""
    return jax.tree.map(lambda x, own: x if x.shape == own.shape else _repeat_leaf(x, own), stored, like)


def _deduplicate_leaf(leaf: Any) -> Any:
    """Turn a leaf that is equal on all workers into a replicated `[1, ...]` array, without communication."""
    shape, sharding = (1, *leaf.shape[1:]), leaf.sharding
    if isinstance(sharding, NamedSharding):
        sharding = sharding.update(spec=P(None, *sharding.spec[1:]))
    if isinstance(leaf, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(shape, leaf.dtype, sharding=sharding)
    shards = [shard.data if len(shard.data) == 1 else shard.data[:1] for shard in leaf.addressable_shards]
    return jax.make_array_from_single_device_arrays(shape, sharding, shards)


def _repeat_leaf(leaf: jax.Array | np.ndarray, like: jax.ShapeDtypeStruct) -> jax.Array | np.ndarray:
    """Broadcast a `[1, ...]` leaf to all workers, without communication."""
    if isinstance(leaf, np.ndarray):  # as orbax restores a shape without a sharding
        return np.repeat(leaf, like.shape[0], axis=0)
    shape = like.sharding.shard_shape(like.shape)
    shards = [jnp.broadcast_to(shard.data, shape) for shard in leaf.addressable_shards]
    return jax.make_array_from_single_device_arrays(like.shape, like.sharding, shards)
