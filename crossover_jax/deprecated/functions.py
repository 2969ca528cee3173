"""Keeps the functions of version 0.1 that have no direct replacement. `names` exposes them at their old paths."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._base.axes import check_axis
from crossover_jax._base.leaves import PyTree, flatten, is_key, to_auto_axes, travels, wrap_static_leaves
from crossover_jax.algorithms.old_presets import pool_size  # noqa: F401  # for `names`
from crossover_jax.algorithms.optimizers import is_track_finite_state
from crossover_jax.algorithms.push_sum import PushSumState, _debias, _mix_weights
from crossover_jax.backends.placement import without_set_mesh
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.lowering import row_at
from crossover_jax.exchange.packing import Leaves, map_packed
from crossover_jax.exchange.wire import Wire
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.tables import Table


def check_counters(tree: PyTree) -> None:
    """Raise `ValueError` naming leaf and values if counters, flags or push-sum weights differ between workers.

    Every leaf has a leading axis of workers. Random keys and the state of `track_finite` are each worker's own.

    >>> check_counters({"w": jnp.arange(4.0), "count": jnp.full(4, 7)})
    """
    tree = wrap_static_leaves(tree)
    names, leaves, _ = flatten(tree)
    for name, leaf, must_agree in zip(names, leaves, jax.tree.leaves(_must_agree(tree)), strict=True):
        if not must_agree or not np.size(leaf):
            continue
        with without_set_mesh():
            worker, first, other = jax.device_get(_first_difference(to_auto_axes(leaf)))
        if worker:
            raise ValueError(
                f"leaf {name!r} must be equal on all workers, got {first} on worker 0 and {other} on worker {worker}: "
                "make it equal first, or go on with as many workers as there were."
            )


def _must_agree(tree: PyTree) -> PyTree:
    """Return a mask of the leaves that must be equal on all workers."""

    def of_node(node: PyTree) -> PyTree:
        if isinstance(node, PushSumState):
            return [_must_agree(node.optimizer), True]
        if is_track_finite_state(node):
            return [False] * len(node)
        return not travels(node) and not is_key(node, leading=1)

    return jax.tree.map(
        of_node, tree, is_leaf=lambda node: isinstance(node, PushSumState) or is_track_finite_state(node)
    )


@jax.jit
def _first_difference(leaf: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Return the first worker that differs from worker 0 (0 if none does), worker 0's value and its own."""
    rows = leaf.reshape(len(leaf), -1)
    worker, column = jnp.unravel_index((rows != rows[:1]).argmax(), rows.shape)
    return worker, rows[0, column], rows[worker, column]


def push_weights(pool: Pool, table: Table) -> Callable[[jax.Array, Step], jax.Array]:
    """Make a function `(weights, step)` that advances push-sum's weights `[segments, workers]` by one round."""

    def push(weights: jax.Array, step: Step) -> jax.Array:
        return _mix_weights(jnp.asarray(weights), pool, row_at(table, jnp.asarray(step)))

    return push


def unbias(
    cut: Cut, axis: str = "worker", *, where: Leaves = None, specs: PyTree = None
) -> Callable[[PyTree, jax.Array], PyTree]:
    """Make a function `(tree, weights)` that divides each segment by its push-sum weight, z = x / w."""

    def divide(tree: PyTree, weights: jax.Array) -> PyTree:
        check_axis(axis)
        own = jnp.asarray(weights)[:, lax.axis_index(axis)]
        return map_packed(_debias, tree, cut, axis, where, specs, own)

    return divide


def is_narrower(x: jax.Array, wire: str | None) -> bool:
    """Return whether the named wire format has fewer bits than the dtype of `x`."""
    return Wire(wire).is_narrower(x)


def encode(x: jax.Array, wire: str | None) -> jax.Array:
    """Encode an array as a message in the named wire format."""
    return Wire(wire).encode(x)


def decode(message: jax.Array, x: jax.Array, wire: str | None) -> jax.Array:
    """Decode a message in the named wire format to an array like `x`."""
    return Wire(wire).decode(message, x)


def said(x: jax.Array, wire: str | None) -> jax.Array:
    """Quantize `x` to the values that a peer would receive in the named wire format."""
    return Wire(wire).quantize(x)
