"""Tells an optimizer over which workers it may all-reduce statistics of its gradients.

`gossip_adamw` and `clip_by_global_norm` share theirs over all workers of the step. An algorithm that communicates less
often, or along another axis, says so by optax's extra argument `worker_axes`.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from crossover_jax._base.axes import Axis, all_axes, is_bound
from crossover_jax._base.leaves import PyTree, contains_node, is_own_gradient
from crossover_jax.algorithms.optimizers import as_optimizer
from crossover_jax.algorithms.statistics import PostedStatistics, Statistics, to_vector
from crossover_jax.algorithms.wrappers import check_not_skipped
from crossover_jax.exchange.means import sum_together
from crossover_jax.exchange.mixing import Mix


class SharedClipState(NamedTuple):
    """The empty state of `clip_at_once`."""


def sharing_over(optimizer: optax.GradientTransformation, axis: Axis | None) -> optax.GradientTransformationExtraArgs:
    """Wrap an optimizer so that it all-reduces only over `axis`. With `()` it sends nothing; None changes nothing."""
    checked = as_optimizer(optimizer)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> tuple[PyTree, PyTree]:
        # Only then, since a user's transformation may refuse arguments that it does not know.
        if contains_node(state, lambda node: is_own_gradient(node) or isinstance(node, SharedClipState | Statistics)):
            extra = extra | {"worker_axes": axis}
        return checked.update(updates, state, params, **extra)

    return checked if axis is None else checked._replace(update=update)


def sharing_beside(optimizer: optax.GradientTransformation, mix: Mix) -> optax.GradientTransformationExtraArgs:
    """Let an optimizer all-reduce among the workers of a mix, unless that mix spares them some steps' messages."""
    return sharing_over(optimizer, () if mix.has_pauses else mix.axis)


def find_shared_axes(axis: Axis | None) -> tuple[str, ...]:
    """Return the named axes of `axis`, or else of the step, that are bound and have several workers."""
    return tuple(name for name in all_axes(axis) if is_bound(name) and lax.axis_size(name) > 1)


def count_workers(axes: tuple[str, ...]) -> int:
    return math.prod(map(lax.axis_size, axes))


def mean_together(tree: PyTree, axes: tuple[str, ...]) -> PyTree:
    """Average small arrays over all workers, by one all-reduce for each axis."""
    check_not_skipped()
    tree = optax.tree.scale(1 / count_workers(axes), tree)
    for axis in axes:
        tree = sum_together(tree, axis)
    return tree


def share_statistics(state: Statistics, own: jax.Array, axes: tuple[str, ...]) -> Statistics:
    """Return the state from which the next step reads the workers' mean of `own`, or zeros where that is not finite."""
    own = to_vector(jnp.where(jnp.isfinite(own).all(), own, 0), len(state.mean))
    if isinstance(state, PostedStatistics):
        return state._replace(mean=own)
    return Statistics(mean_together(own, axes), jnp.full_like(state.num_averaged, count_workers(axes)))
