"""Gradient tracking: each worker steps along an estimate of the workers' mean gradient, so non-IID data cause no drift.

    crossover-jax train --algorithm=examples/algorithms/gradient_tracking.py:gradient_tracking \
        --config.algorithm_options.topology=ring --config.dataset.partition=dirichlet

With y_0 = g_0, a step is x <- W(x + u(y)), y <- W y + g' − g. It sends two models to each peer.
Reference: Pu and Nedić, Distributed Stochastic Gradient Tracking Methods, arXiv:1805.11454.
"""

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj


def gradient_tracking(optimizer, num_workers, specs=None, topology="ring"):
    pool = cj.topology.pool_of(topology, num_workers)
    mix = cj.gossip(pool, cj.whole(), cj.topology.cycle, specs=None if specs is None else (specs, specs))
    optimizer = optax.with_extra_args_support(optimizer)

    def init(params):
        return optimizer.init(params), optax.tree.zeros_like(params)

    def update(grads, state, params, step, **extra):
        opt_state, correction = state  # W y − g of the step before; the corrections of all workers sum to zero
        grads = jax.tree.map(lambda g: jnp.where(jnp.isfinite(g), g, 0), grads)  # a NaN would reach all workers
        tracker = optax.tree.add(correction, grads)
        updates, new_opt_state = optimizer.update(tracker, opt_state, params, **extra)
        params, new_opt_state = cj.apply_if_finite(params, updates, new_opt_state, opt_state)
        params, tracker = mix((params, tracker), step)
        return params, (new_opt_state, optax.tree.sub(tracker, grads))

    return cj.Algorithm(init, update)
