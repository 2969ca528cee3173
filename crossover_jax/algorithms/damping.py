"""Keeps gossip from amplifying the oscillation of an optimizer with momentum, near its largest stable learning rate.

On a quadratic loss, heavy-ball momentum has an energy that depends on the parameters only through x + u/2, the middle
of the step. An average of those midpoints cannot add to it, but one of the end points x + u can. So a worker whose
momentum turns fast holds back up to half of its update until it has mixed. That keeps the workers' mean.

Overlapped gossip cannot know the midpoint. Where no low-rank mean follows it, workers mix less while they oscillate.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax.algorithms.adam import is_adam_state
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer, find_momenta
from crossover_jax.algorithms.optimizers import apply_if_finite, as_optimizer
from crossover_jax.algorithms.sending_ahead import cosine
from crossover_jax.exchange.intervals import Step

# Pairs of a cosine between successive steps, and what holds there. In calm training it is near the momentum.
HELD_SHARES = (0.2, 0.5), (0.5, 0.0)
MIXED_SHARES = (-0.25, 0.15), (0.0, 1.0)


def find_held_share(old: PyTree, new: PyTree, params: PyTree) -> jax.Array | None:
    """Return the share of an update to hold back, from an optimizer's state before and after a step.

    Returns None without a momentum. Adam's does not count, since an oscillation shortens its steps.
    """

    def find_heavy_balls(state: PyTree) -> list[PyTree]:
        return find_momenta(
            jax.tree.map(lambda x: None if is_adam_state(x) else x, state, is_leaf=is_adam_state), params
        )

    if not (cosines := list(map(cosine, find_heavy_balls(old), find_heavy_balls(new)))):
        return None
    return _interpolate(jnp.stack([jnp.where(each == 0, 1, each) for each in cosines]).min(), HELD_SHARES)  # 0: none


def find_mixed_share(correlation: jax.Array) -> jax.Array:
    """Return by how much overlapped gossip without a low-rank mean scales its change."""
    return _interpolate(correlation, MIXED_SHARES)


def with_damping(build: Callable[[Optimizer], Algorithm], optimizer: Optimizer) -> Algorithm:
    """Return `build(optimizer)`, damped if the optimizer has a momentum. The default gossip damps by itself."""
    optimizer = as_optimizer(optimizer)

    def update(grads: PyTree, state: PyTree, params: PyTree, step: Step, **extra: Any) -> tuple[PyTree, PyTree]:
        held = []

        def hold_back(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> tuple[PyTree, PyTree]:
            updates, new = optimizer.update(updates, state, params, **extra)
            if (share := find_held_share(state, new, params)) is not None:
                held.append(_scale(share, updates))
                updates = jax.tree.map(lambda u, h: u - h if travels(u) else u, updates, held[0])
            return updates, new

        algorithm = build(optax.GradientTransformationExtraArgs(optimizer.init, hold_back))
        mixed, state = algorithm.update(grads, state, params, step, **extra)
        return apply_if_finite(mixed, held[0], (), ())[0] if held else mixed, state

    return build(optimizer)._replace(update=update)


def _interpolate(x: jax.Array, points: tuple[tuple[float, float], tuple[float, float]]) -> jax.Array:
    (x0, y0), (x1, y1) = points
    return y1 + (y0 - y1) * jnp.clip((x1 - x) / (x1 - x0), 0, 1)


def _scale(factor: jax.Array, tree: PyTree) -> PyTree:
    """Scale the floating-point leaves, and zero the others."""

    def scale(x: jax.Array) -> jax.Array:
        if not travels(x):
            return jnp.zeros_like(x)
        return (factor.astype(widened(x.dtype)) * x.astype(widened(x.dtype))).astype(x.dtype)

    return jax.tree.map(scale, tree)
