"""LARS whose trust ratio divides by an estimate of the norm of the workers' mean gradient. It sends nothing more.

A worker's own gradient is up to √n times as long as the mean of n, so plain LARS takes too short steps under gossip.
With independent noise, |mean g|² = |g|² (1/n + (1 − 1/n) r), where r = |E g|² / |g|². Two batches have only E g in
common, so the cosine of consecutive gradients estimates r. Its magnitude is taken, since E g may flip between steps.

This is a candidate. `crossover-jax sweep experiments/gossip_lars.yaml` compares it with AllReduce.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

PyTree = Any
HORIZON = 2**16  # steps within which the learning rate must have had its peak


class GossipLarsState(NamedTuple):
    count: jax.Array
    last_grads: PyTree
    cosines: PyTree  # a moving average for each leaf


def gossip_lars(
    learning_rate: float | optax.Schedule,
    num_workers: int,
    *,
    momentum: float = 0.96,
    weight_decay: float = 5e-5,
    coefficient: float = 0.0025,
    cosine_decay: float = 0.7,
) -> optax.GradientTransformation:
    """For `--optimizer`, with the paper's settings. With one worker it is the trainer's `lars`."""
    schedule = learning_rate if callable(learning_rate) else optax.constant_schedule(learning_rate)
    peak = jnp.max(jax.vmap(schedule)(jnp.arange(HORIZON)))

    def init(params: PyTree) -> GossipLarsState:
        cosines = jax.tree.map(lambda _: jnp.ones((), jnp.float32), params)
        return GossipLarsState(jnp.zeros((), jnp.int32), optax.tree.zeros_like(params), cosines)

    def update(updates: PyTree, state: Any, params: PyTree = None) -> tuple[PyTree, GossipLarsState]:
        decay = weight_decay * schedule(state.count) / peak  # as in the paper, it follows the learning rate

        def average_cosine(average: jax.Array, grad: jax.Array, last: jax.Array) -> jax.Array:
            cosine = jnp.vdot(grad, last) / (jnp.linalg.norm(grad) * jnp.linalg.norm(last) + 1e-30)
            return jnp.where(state.count == 0, average, cosine_decay * average + (1 - cosine_decay) * cosine)

        def scaled(grad: jax.Array, weights: jax.Array, cosine: jax.Array) -> jax.Array:
            if weights.ndim < 2:
                return grad
            weight_norm = jnp.linalg.norm(weights)
            mean_norm = jnp.linalg.norm(grad) * jnp.sqrt(1 / num_workers + (1 - 1 / num_workers) * jnp.abs(cosine))
            ratio = coefficient * weight_norm / (mean_norm + decay * weight_norm + 1e-9)
            return jnp.where((weight_norm == 0) | (mean_norm == 0), 1, ratio) * (grad + decay * weights)

        cosines = jax.tree.map(average_cosine, state.cosines, updates, state.last_grads)
        return jax.tree.map(scaled, updates, params, cosines), GossipLarsState(state.count + 1, updates, cosines)

    trust_ratio = optax.GradientTransformation(init, update)
    return optax.chain(trust_ratio, optax.scale_by_learning_rate(schedule), optax.trace(momentum))
