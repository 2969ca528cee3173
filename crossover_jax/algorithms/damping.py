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
from jax import lax

from crossover_jax._base.axes import axis_or_default, vary
from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer, find_momenta
from crossover_jax.algorithms.optimizers import apply_if_finite, as_optimizer, difference
from crossover_jax.algorithms.sending_ahead import cosine, update_correlation
from crossover_jax.backends.gpus import after_exchange
from crossover_jax.exchange.intervals import Step

# Pairs of a cosine between successive steps, and what holds there. In calm training it is near the momentum.
HELD_SHARES = (0.2, 0.5), (0.5, 0.0)
MIXED_SHARES = (-0.25, 0.15), (0.0, 1.0)


def with_damping(
    build: Callable[[Optimizer], Algorithm], optimizer: Optimizer, *, mixes_less: bool, axis: str | None
) -> Algorithm:
    """Return `build(optimizer)`, damped if the optimizer keeps anything in the shape of the parameters.

    `mixes_less` is for overlapped gossip, and all-reduces one number.
    """
    optimizer = as_optimizer(optimizer)

    def update(grads: PyTree, state: PyTree, params: PyTree, step: Step, **extra: Any) -> tuple[PyTree, PyTree]:
        parts = []  # of the update, before and after the exchange

        def hold_back(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> tuple[PyTree, PyTree]:
            updates, new = optimizer.update(updates, state, params, **extra)
            if cosines := list(map(cosine, find_momenta(state, params), find_momenta(new, params))):
                least = jnp.stack([jnp.where(each == 0, 1, each) for each in cosines]).min()  # 0 is undefined
                held = _scale(_interpolate(least, HELD_SHARES), updates)
                updates = jax.tree.map(lambda u, h: u - h if travels(u) else u, updates, held)
                parts.extend([updates, held])
            return updates, new

        algorithm = build(optax.GradientTransformationExtraArgs(optimizer.init, hold_back))
        mixed, state = algorithm.update(grads, state, params, step, **extra)
        if not parts:
            return mixed, state
        if mixes_less:
            name, smallest = axis_or_default(axis), jnp.asarray(min(jax.tree.leaves(mixed), key=jnp.size))
            correlation = vary(lax.pmean(after_exchange(update_correlation(state), smallest), name), name)
            unmixed, _ = apply_if_finite(params, parts[0], (), ())
            back = jax.tree.map(lambda x, y: difference(x, y) if travels(x) else x, unmixed, mixed)
            mixed = optax.apply_updates(mixed, _scale(1 - _interpolate(correlation, MIXED_SHARES), back))
        return apply_if_finite(mixed, parts[1], (), ())[0], state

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
