"""Turn the state of n workers into that of m workers, so that a run can continue with another number of workers."""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jaxtyping import Float64

from crossover_jax._base.checks import at_least
from crossover_jax._base.leafwise import map_large_tree, wait_on_cpu
from crossover_jax._base.leaves import (
    PyTree,
    flatten,
    fold_in,
    is_key,
    put,
    to_auto_axes,
    travels,
    widened,
    wrap_static_leaves,
)
from crossover_jax.algorithms.optimizers import TrackFiniteState, is_track_finite_state
from crossover_jax.algorithms.push_sum import PushSumState
from crossover_jax.backends.placement import reshard_like_sources, without_set_mesh


def overlap_matrix(n: int, m: int) -> Float64[np.ndarray, "m n"]:
    """Return the matrix for `resize` that makes each of m new workers from the nearest of n old ones.

    R[j, i] = m·|[j/m, (j+1)/m) ∩ [i/n, (i+1)/n)|.

    This is the identity for n = m. It averages neighbours if m divides n, and copies workers if n divides m. Rows sum
    to 1, columns to m/n, which keeps the mean over workers. Raises `ValueError` for fewer than one worker.

    >>> overlap_matrix(4, 2)
    array([[0.5, 0.5, 0. , 0. ],
           [0. , 0. , 0.5, 0.5]])
    """
    at_least(1, n=n, m=m)
    new, old = np.arange(m)[:, None], np.arange(n)  # in units of 1/(n·m): new worker j begins at j·n, old i at i·m
    return np.maximum(np.minimum((new + 1) * n, (old + 1) * m) - np.maximum(new * n, old * m), 0) / n


def average_matrix(n: int, m: int) -> Float64[np.ndarray, "m n"]:
    """Return the matrix for `resize` that starts all m workers from the average of n.

    Raises `ValueError` for fewer than one worker.

    >>> average_matrix(4, 1)
    array([[0.25, 0.25, 0.25, 0.25]])
    """
    at_least(1, n=n, m=m)
    return np.full((m, n), 1 / n)


def resize(tree: PyTree, matrix: np.ndarray) -> PyTree:
    """Convert the state of n workers to that of m: floating-point leaves `[n, ...]` become `matrix @ leaf`.

    `matrix` is `[m, n]` on the host, and its rows sum to 1. Sums are taken in float32 at least, over differences to one
    of the row's workers: equal workers stay equal in every bit, and a row with a single 1 copies a worker bit for bit.
    Counters, `[n]` integers, become the highest of all, so that a worker that skipped a step catches up. All else
    (flags, keys) comes from the worker with the largest share; keys from the same worker are made different. Push-sum
    weights `[n, segments, n]` are resized like the values that they divide: the model is (R x)/(R w). In the state of
    `track_finite` a new worker gets the worst record among the workers that it is made from.

    Args:
      tree: a state or a part of it, whose leaves have a leading axis of workers.
      matrix: each new worker's shares of the old ones, as `overlap_matrix(n, m)` gives them.

    Raises `ValueError` for any other matrix, and for a leaf without the leading axis of n workers. If the state is
    sharded by workers, each device gets a part of the elements of all m new ones. Place the result on their mesh by
    `jax.device_put`, or at once by `jax.jit(partial(resize, matrix=matrix), out_shardings=...)(state)`. If you have
    set a mesh with Explicit axes, the result has the type of `tree`, and is replicated if n does not divide m.

    >>> state = {"w": jnp.arange(4.0), "count": jnp.full(4, 7)}
    >>> resized = resize(state, overlap_matrix(4, 2))
    >>> resized["w"].tolist(), resized["count"].tolist()
    ([0.5, 2.5], [7, 7])
    """
    matrix = np.asarray(matrix, np.float64)
    has_rows = matrix.ndim == 2 and matrix.size > 0
    if not has_rows or not np.allclose(matrix.sum(1), 1, rtol=0, atol=1e-6):
        got = f"sums {matrix.sum(1)}" if has_rows else f"shape {matrix.shape}"
        raise ValueError(f"`matrix` must be [m, n] with rows that sum to 1, got {got}: make it by `overlap_matrix`.")
    tree = wrap_static_leaves(tree)
    names, leaves, _ = flatten(tree)
    for name, leaf in zip(names, leaves, strict=True):
        if np.shape(leaf)[:1] != (matrix.shape[1],):
            raise ValueError(
                f"leaf {name!r} must have a leading axis of {matrix.shape[1]} workers, the columns of `matrix`, got "
                f"shape {np.shape(leaf)}: stack it with `copies`, or make the matrix for as many."
            )
    # For each new worker, list the old workers that it is made from, by falling weight. The first is the base of the
    # weighted sum, and supplies the values that cannot be averaged.
    sources = np.argsort(-np.abs(matrix), axis=1, kind="stable")[:, : (matrix != 0).sum(1).max()]
    # Number the new workers that have the same first source, so that their random keys can be made different.
    copy_indices = np.tril(sources[:, :1] == sources[:, 0], -1).sum(1)
    shares = np.take_along_axis(matrix, sources, 1)

    def combine(part: PyTree) -> PyTree:
        return _combine_workers(jax.tree.map(_unshard_worker_axis, part), sources.T, shares.T, copy_indices)

    with without_set_mesh(), jax.transfer_guard_host_to_device("allow"):  # allows the matrix's transfer
        resized = map_large_tree(combine, to_auto_axes(tree), _is_resized_whole)
    return reshard_like_sources(resized, tree)


@jax.jit
def _combine_workers(tree: PyTree, sources: jax.Array, shares: jax.Array, earlier: jax.Array) -> PyTree:
    """Compute each new worker as a weighted sum of old workers.

    Worker j becomes Σ_k shares[k, j]·(worker sources[k, j]). The first source's weight is 1 minus the others.
    `earlier[j]` counts the new workers before j that have the same first source.

    This is a loop of gathers. A matrix product would hold n models on each device, and one diverged worker would spoil
    all others, because zero times infinity is NaN.
    """

    def weighted_sum(x):
        wide = widened(x.dtype)
        first = x[sources[0]]
        weights = shares.reshape(*shares.shape, *[1] * (x.ndim - 1)).astype(wide)

        def add_source(k, total):
            source, base = x[sources[k]].astype(wide), first.astype(wide)
            adds_nothing = (weights[k] == 0) | (source == base)  # also for equal infinities
            return total + weights[k] * jnp.where(adds_nothing, 0, source - base)

        change = lax.fori_loop(1, len(sources), add_source, jnp.zeros_like(first, wide))
        return jnp.where(change == 0, first, (first.astype(wide) + change).astype(x.dtype))  # −0 + 0 would be +0

    def resize_non_float(x):
        if is_key(x, leading=1):
            # Fold in the new number of workers too. The `purpose` that `copies` uses could reproduce an old key.
            return jax.vmap(partial(fold_in, purpose=len(earlier)))(x[sources[0]], earlier)
        if x.ndim == 1 and jnp.issubdtype(x.dtype, jnp.integer):
            return jnp.broadcast_to(x.max(), sources.shape[1:])
        return x[sources[0]]

    def resize_push_sum_weights(w):
        if w.shape[2:] != w.shape[:1]:
            raise ValueError(f"push-sum weights must be [n, segments, n], got {w.shape}: stack them with `copies`.")
        own = jnp.diagonal(w, axis1=0, axis2=2)  # [segments, n]: each worker's copy of its own weights
        return jnp.broadcast_to(weighted_sum(own.T).T, (sources.shape[1], w.shape[1], sources.shape[1]))

    def merge_finite_trackers(tracker):
        is_source = shares != 0
        return TrackFiniteState(
            last_finite=jnp.all(tracker.last_finite[sources], axis=0, where=is_source),
            total_notfinite=jnp.max(tracker.total_notfinite[sources], axis=0, where=is_source, initial=0),
        )

    def resize_node(node):
        if is_track_finite_state(node):
            return merge_finite_trackers(node)
        if isinstance(node, PushSumState):
            return PushSumState(
                jax.tree.map(resize_node, node.optimizer, is_leaf=is_track_finite_state),
                resize_push_sum_weights(node.weights),
            )
        return weighted_sum(node) if travels(node) else resize_non_float(node)

    return jax.tree.map(resize_node, tree, is_leaf=_is_resized_whole)


def _is_resized_whole(node: PyTree) -> bool:
    return isinstance(node, PushSumState) or is_track_finite_state(node)


def _unshard_worker_axis(x: Any) -> Any:
    """Reshard an array so that its leading axis of workers is not sharded.

    Each gather along a sharded axis would send the array again, and JAX refuses one along an Explicit axis.
    """
    is_traced = isinstance(x, jax.core.Tracer)
    sharding = jax.typeof(x).sharding if is_traced else getattr(x, "sharding", None)
    if not isinstance(sharding, jax.NamedSharding) or not any(sharding.spec[:1]):
        return x
    if is_traced:  # an Explicit axis would stay in the result's type, and the caller's matmuls might refuse it
        return jax.sharding.reshard(x, sharding.update(spec=jax.P(None, *sharding.spec[1:])))
    return wait_on_cpu(put(x, _shard_elements(sharding, x.shape)))


def _shard_elements(sharding: jax.NamedSharding, shape: tuple[int, ...]) -> jax.NamedSharding:
    """Move the mesh axes of the leading dimension to the first other dimension that they divide, if there is one."""
    workers, *inner = *sharding.spec, *[None] * (len(shape) - len(sharding.spec))
    for i, size in enumerate(shape[1:]):
        axes = tuple(jax.tree.leaves((inner[i], workers)))
        if size and size % math.prod(sharding.mesh.shape[name] for name in axes) == 0:
            inner[i] = axes
            break
    return sharding.update(spec=jax.P(None, *inner))
