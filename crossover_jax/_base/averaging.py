"""Averages a tree over its leading axis of workers, so that frozen weights keep their bits."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax._base.checksum import checksums
from crossover_jax._base.leaves import PyTree, index_worker, is_metric, is_variable, travels, widened


def average_workers(tree: PyTree) -> PyTree:
    """Average floating-point leaves over the workers, and take all other leaves from the first worker.

    A leaf that is equal on all workers keeps its bits. On one device, so does every element that is.
    """
    arrays = [x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array)]
    is_local = all(not isinstance(x, jax.core.Tracer) and len(x.sharding.device_set) == 1 for x in arrays)
    return _average_tree(tree, is_local)


@partial(jax.jit, static_argnums=1)
def _average_tree(tree: PyTree, is_local: bool) -> PyTree:
    def average(x: jax.Array) -> jax.Array:
        if not travels(x):
            return index_worker(x, 0)
        return (_mean_in_two_passes if is_local else _mean_in_one_pass)(x.astype(widened(x.dtype))).astype(x.dtype)

    # An nnx metric holds a sum and an integer count, so its integers must be averaged too.
    def average_node(node: Any) -> Any:
        return jax.tree.map((lambda x: x.mean(0)) if is_metric(node) else average, node)

    return jax.tree.map(average_node, tree, is_leaf=is_variable)


def _mean_in_two_passes(x: jax.Array) -> jax.Array:
    """Add the mean's rounding error to it. Between devices, that would take a second all-reduce."""
    mean = x.mean(0, keepdims=True)
    return mean[0] + jnp.where(jnp.isfinite(mean), x - mean, 0).mean(0)


def _mean_in_one_pass(x: jax.Array) -> jax.Array:
    """Sum only the first worker's values if all have the same checksum."""
    sums = checksums(x)
    count = jnp.where(sums.min() == sums.max(), 1, len(x))
    is_summed = (jnp.arange(len(x)) < count).reshape(-1, *[1] * (x.ndim - 1))
    return jnp.where(is_summed, x, 0).sum(0) / count.astype(x.dtype)
