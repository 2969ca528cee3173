"""Markers by which algorithms declare the state that must be equal on all workers.

Examples are the step counter and DiLoCo's outer parameters. The markers keep such state equal even if the user's loop
rolls it back, resets it or restores it.

A marker is a `jit` call with a known name in the traced step. `per_worker` finds these calls (`_jaxpr/shared_state.py`)
and, where it can, moves their collectives out of the compiled step. It then synchronizes before a call, and only if the
state is not the output of an earlier step.
"""

import contextvars
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._base.axes import DEVICE_AXIS, OUTSIDE_STEP, STEP_CONTEXT, is_bound, mark, vary
from crossover_jax._base.checksum import checksums
from crossover_jax._base.leafwise import map_and_stack
from crossover_jax._base.leaves import PyTree, is_key, travels, widened

# Algorithms that are built while this is False have no marks: the trainer's loop leaves their state alone.
ARE_NEEDED = contextvars.ContextVar("are_needed", default=True)
# If True, `require_equal` compares values at every step outside of `per_worker`, where nothing reads markers.
# `as_optax` sets this when it needs an all-reduce anyway.
ALWAYS_COMPARES = contextvars.ContextVar("always_compares", default=False)

HIGHEST = "crossover_jax.highest"
AGREED = "crossover_jax.agreed"
ALWAYS_TRUE = "crossover_jax.always_true"
SUCCESSORS = "crossover_jax.successors"
UPDATE = "crossover_jax.update"


def as_steps(count: jax.Array) -> jax.Array:
    """Return the number of steps in a counter, whose bits `as_optax` inverts while a worker keeps skipping updates."""
    return jnp.maximum(count, ~count)


def max_over_workers(count: jax.Array) -> jax.Array:
    """Return the most steps that any worker's counter holds, or this counter's if no worker axis is bound."""
    if (n := np.size(count)) > 1:
        raise ValueError(f"`state` must be of one worker, got {n}: call `copies` once, and the step by `per_worker`.")
    axes = STEP_CONTEXT.get().axes
    count = as_steps(_max_marker(count, tuple(filter(is_bound, axes))))
    for name in jax.sharding.get_abstract_mesh().manual_axes:  # also reduce over the user's own `shard_map` axes
        if name not in (DEVICE_AXIS, *axes) and is_bound(name):
            count = lax.pmax(count, name)
    return count


@mark(HIGHEST, static_argnames=("axes",))
def _max_marker(count: jax.Array, axes: tuple[str, ...]) -> jax.Array:
    """Take the maximum of a counter over `axes`, in a named call that `per_worker` can move out of the step."""
    for name in axes:
        count = lax.pmax(as_steps(count), name)
    return count


def require_equal(tree: PyTree, axes: Sequence[str]) -> PyTree:
    """Mark values that must be equal along `axes`, so that they are synchronized if a loop makes them differ."""
    leaves, treedef = jax.tree.flatten(tree)
    values = {i: leaf for i, leaf in enumerate(leaves) if not is_key(leaf)}
    axes = tuple(filter(is_bound, axes))
    if not values or not axes:
        return tree
    if STEP_CONTEXT.get() is not OUTSIDE_STEP:
        values = _equal_marker(values, axes)
    elif ALWAYS_COMPARES.get():
        values = dict(zip(values, equalize(list(values.values()), axes), strict=True))
    return treedef.unflatten(values.get(i, leaf) for i, leaf in enumerate(leaves))


@mark(AGREED, static_argnames=("axes",))
def _equal_marker(values: dict[int, jax.Array], axes: tuple[str, ...]) -> dict[int, jax.Array]:
    """Copy the values, leaving a marker in the jaxpr that they must be equal along `axes`."""
    for name in axes:
        lax.axis_index(name)  # the result is unused, but this records the axis name in the jaxpr
    return jax.tree.map(jnp.copy, values)


def equalize(values: Sequence[jax.Array], axes: tuple[str, ...]) -> list[jax.Array]:
    """Make values equal on all workers if their checksums differ: average floats, and take the maximum of counters."""

    def cast_to_varying(x: jax.Array) -> jax.Array:
        for name in axes:
            x = vary(x, name)
        return x

    def equalize_leaf(x: jax.Array) -> jax.Array:
        if not travels(x):
            return cast_to_varying(lax.pmax(x.astype(jnp.int32) if x.dtype == bool else x, axes).astype(x.dtype))
        wide, is_finite = widened(x.dtype), jnp.isfinite(x)  # one worker's NaN must not reach the others
        total, count = lax.psum((jnp.where(is_finite, x, 0).astype(wide), is_finite.astype(wide)), axes)
        return jnp.where(count == 0, x, (total / count).astype(x.dtype))

    values = [cast_to_varying(jnp.asarray(x)) for x in values]
    digest = map_and_stack(checksums, [x[None] for x in values]).sum(dtype=jnp.uint32)
    # One `pmax` gives both extremes, because max(~x) = ~min(x).
    largest, inverted_least = lax.pmax(jnp.stack([digest, ~digest]), axes)
    return lax.cond(largest == ~inverted_least, lambda: values, lambda: list(map(equalize_leaf, values)))


@mark(ALWAYS_TRUE)
def always_true(flag: jax.Array) -> jax.Array:
    """Return True, with a data dependency on `flag` that XLA cannot remove."""
    return flag | ~lax.optimization_barrier(flag)  # without the barrier, XLA would see that it is true


def mark_successors(new: PyTree, old: PyTree) -> PyTree:
    """Mark `new` as the next value of `old`, which is equal on all workers wherever `old` was."""
    if STEP_CONTEXT.get() is OUTSIDE_STEP:
        return new
    leaves, treedef = jax.tree.flatten(new)
    pairs = {i: pair for i, pair in enumerate(zip(leaves, jax.tree.leaves(old), strict=True)) if pair[0] is not pair[1]}
    changed = _successor_marker(pairs) if pairs else {}
    return treedef.unflatten(changed.get(i, leaf) for i, leaf in enumerate(leaves))


@mark(SUCCESSORS)
def _successor_marker(pairs: dict[int, tuple[jax.Array, jax.Array]]) -> dict[int, jax.Array]:
    """Copy the new values, leaving a marker in the jaxpr that pairs each with its old value."""
    return {i: jnp.copy(new) for i, (new, _) in pairs.items()}
