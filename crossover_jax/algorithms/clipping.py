"""Clips every worker's gradient by the norm of the workers' mean gradient, without averaging the gradients."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.axes import Axis
from crossover_jax._base.leaves import PyTree
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.sharing import SharedClipState, find_shared_axes, mean_together, share_statistics
from crossover_jax.algorithms.sketches import inner_product, project_tree
from crossover_jax.algorithms.statistics import Statistics, add_projections, project_all
from crossover_jax.backends.gpus import after_gradient
from crossover_jax.backends.stacks import stack_by_shape
from crossover_jax.costs.exact_means import NORM_PROJECTIONS


def clip_by_global_norm(
    max_norm: float | jax.Array, *, axis: str | None = None
) -> optax.GradientTransformationExtraArgs:
    """Clip each worker's gradient as a plain loop clips their mean. It replaces `optax.clip_by_global_norm`.

    A worker's own gradient is longer than the mean, so optax's would shorten it at every step, and Adam's steps with
    it. With random projections p of the gradient g, and means ⟨·⟩ over the workers, each takes the factor

        min(1, `max_norm` / N),   N² = |g|² · |⟨p⟩|² / ⟨|p|²⟩.

    The ratio is that of the step before, so no update waits for its all-reduce of 514 numbers. The first gradient, and
    one that has grown by much more than √n, is clipped by its own norm. With one worker, and inside an algorithm that
    does not communicate at every step, this is optax's clipping.

    Args:
      max_norm: the largest norm of the mean gradient, over all leaves.
      axis: the named axis of the workers; by default that of `per_worker`, or else "worker".

    Returns:
      An optax transformation. Put it before `crossover_adamw`, or inside `with_crossover`.

    >>> import crossover_jax as cj
    >>> clip = cj.clip_by_global_norm(1.0)
    >>> step, grads = cj.per_worker(clip.update, 2, donate=False), jnp.array([[3.0, 4.0], [3.0, -4.0]])
    >>> _, state = step(grads, cj.copies(clip.init(grads[0]), 2))
    >>> round(jnp.linalg.norm(step(grads, state)[0].mean(0)).item(), 1)  # the norm of their mean was 3
    0.8
    """

    def update(
        updates: PyTree, state: PyTree, params: PyTree = None, *, worker_axes: Axis | None = None, **extra: Any
    ) -> tuple[PyTree, PyTree]:
        del params, extra
        axes, grads = find_shared_axes(axis if worker_axes is None else worker_axes), jax.tree.leaves(updates)
        if not (axes and grads):
            return optax.clip_by_global_norm(max_norm).update(updates, optax.EmptyState())[0], state
        if isinstance(state, Statistics):
            factor, state = _clip_late(grads, state, max_norm, axes)
            return jax.tree.map(lambda g: (g * factor).astype(g.dtype), updates), state
        mean, is_finite = after_gradient(lambda: _average_projections(grads, axes), stack_by_shape(grads))
        share = jnp.where(mean[-2] > 0, mean[:-2] @ mean[:-2] / mean[-2], 1)
        factor = max_norm / jnp.maximum(jnp.sqrt(mean[-1] * share), max_norm)
        factor = jnp.where(is_finite, factor, jnp.nan)  # so that a gradient whose square overflows is skipped too
        return jax.tree.map(lambda g: (g * factor).astype(g.dtype), updates), state

    return with_standard_promotion(optax.GradientTransformationExtraArgs(lambda params: init_late_clip(), update))


def clip_at_once(max_norm: float | jax.Array) -> optax.GradientTransformationExtraArgs:
    """Clip by ⟨|g|²⟩ and the ratio of this very step, which needs no state but waits for its all-reduce.

    Inside the default gossip, it becomes `clip_by_global_norm`.
    """
    return clip_by_global_norm(max_norm)._replace(init=lambda params: SharedClipState())


def init_late_clip() -> Statistics:
    return Statistics.zeros(NORM_PROJECTIONS + 2)


def _clip_late(
    grads: list[jax.Array], state: Statistics, max_norm: float | jax.Array, axes: tuple[str, ...]
) -> tuple[jax.Array, Statistics]:
    """Return the factor from the previous step's statistics, and the state with this step's."""
    (mean, n), projections = state, project_all(grads, NORM_PROJECTIONS)
    p, square = add_projections(projections[:, :-1]), projections[:, -1].sum()
    share = jnp.where(mean[-2] > 0, jnp.maximum(jnp.sum(mean[:-2] ** 2) / mean[-2], 1 / n), 1)
    # One worker alone explains n times the mean square. More than that is new, and may be common to all workers.
    norm = jnp.sqrt(jnp.maximum(share * square, square - n * mean[-1]))
    factor = jnp.where(jnp.isfinite(square), max_norm / jnp.maximum(norm, max_norm), jnp.nan)
    return factor, share_statistics(state, jnp.append(p, jnp.stack([jnp.sum(p**2), square])), axes)


def _average_projections(grads: list[jax.Array], axes: tuple[str, ...]) -> tuple[jax.Array, jax.Array]:
    """Return the workers' mean of p, |p|² and |g|² as one vector, and whether this worker's own are finite."""
    p = project_tree(grads, NORM_PROJECTIONS)
    message = jnp.concatenate([p, jnp.stack([p @ p, sum(inner_product(g, g) for g in stack_by_shape(grads))])])
    is_finite = jnp.isfinite(message).all()
    return mean_together(jnp.where(is_finite, message, 0), axes), is_finite
