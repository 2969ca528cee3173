"""CHOCO-SGD: workers send only the largest changes to public copies of their models, as values and indices.

    crossover-jax train --algorithm=examples/algorithms/choco_sgd.py:choco_sgd \
        --config.algorithm_options.fraction=0.01 --config.algorithm_options.consensus_rate=0.05

A step is x <- x + u, x̂ <- x̂ + top_k(x − x̂), x <- x + γ (W x̂ − x̂). Tune the consensus rate γ with the fraction.
Reference: Koloskova et al., Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication,
arXiv:1902.00340.
"""

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

import crossover_jax as cj


def choco_sgd(optimizer, num_workers, topology="ring", fraction=0.01, consensus_rate=0.05):
    pool = cj.topology.pool_of(topology, num_workers)
    if pool.num_rounds > 1:
        raise ValueError(f"`topology` must be the same graph at every step, as a ring is, got {topology}.")
    local = cj.mix_after(optimizer, cj.chain())  # the optimizer's step, without an exchange

    def init(params):
        public, _ = ravel_pytree(params)  # all workers begin equal, so W x̂ = x̂
        return local.init(params), public, jnp.copy(public)

    def update(grads, state, params, step, **extra):
        local_state, public, mixed_public = state
        params, local_state = local.update(grads, local_state, params, step, **extra)
        x, unravel = ravel_pytree(params)
        _, indices = jax.lax.top_k(jnp.abs(x - public), max(1, round(fraction * x.size)))
        values = (x - public)[indices]
        public = public.at[indices].add(values)
        shares = jnp.asarray(pool.share[0], x.dtype)[:, jax.lax.axis_index("worker")]
        mixed_public = mixed_public.at[indices].add(shares[0] * values)
        # `cj.gossip` would send a dense model. `ppermute` sends just these arrays, and the trainer counts their bytes.
        for share, sources in zip(shares[1:], pool.receive_from[0].tolist(), strict=True):
            pairs = [(source, worker) for worker, source in enumerate(sources)]
            peer_values, peer_indices = jax.lax.ppermute((values, indices), "worker", pairs)
            mixed_public = mixed_public.at[peer_indices].add(share * peer_values)
        return unravel(x + consensus_rate * (mixed_public - public)), (local_state, public, mixed_public)

    return cj.Algorithm(init, update)
