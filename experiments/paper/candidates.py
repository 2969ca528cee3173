"""Ways to close the gap to AllReduce, as functions for `--algorithm`."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj
from crossover_jax.exchange.intervals import Step

PyTree = Any


def exponential_graph(optimizer: optax.GradientTransformation, num_workers: int, rounds: int) -> cj.Algorithm:
    """Exchanges in int8 along a pool that averages exactly, after log2 n of them."""
    return cj.mix_after(optimizer, cj.multi_gossip(num_workers, rounds=rounds))


def front_loaded(optimizer: optax.GradientTransformation, num_workers: int, rounds: int, until: int) -> cj.Algorithm:
    """`rounds` exchanges in int8 before the step `until`, while the learning rate is high, and one from then on."""
    once = cj.crossover(num_workers, wire="int8")

    def mix(params: PyTree, step: Step) -> PyTree:
        count = jnp.where(step < until, rounds, 1)
        return jax.lax.fori_loop(0, count, lambda index, tree: once(tree, rounds * step + index), params)

    return cj.mix_after(optimizer, mix)


def quasi_global(optimizer: optax.GradientTransformation, num_workers: int, decay: float) -> cj.Algorithm:
    """Momentum follows how the parameters have moved, exchange included: Lin et al., arXiv:2102.04761."""
    mix = cj.crossover(num_workers)

    def update(grads: PyTree, state: PyTree, params: PyTree, step: Step) -> tuple[PyTree, PyTree]:
        momentum = optax.tree.get(state, "trace")
        updates, state = optimizer.update(grads, state, params)
        new_params = mix(optax.apply_updates(params, updates), step)
        # The momentum of SGD lacks the learning rate, and that of LARS includes it.
        unit = optax.tree.vdot(optax.tree.get(state, "trace"), updates) / optax.tree.vdot(updates, updates)
        movement = optax.tree.scale(unit, optax.tree.sub(new_params, params))
        momentum = optax.tree.update_moment(movement, momentum, decay, 1)
        return new_params, optax.tree.set(state, trace=momentum)

    return cj.Algorithm(optimizer.init, update)
