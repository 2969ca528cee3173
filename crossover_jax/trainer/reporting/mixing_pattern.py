"""Which workers mix with which: the mixing matrices of a config's first exchanges, measured on its algorithm."""

import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Float

import crossover_jax as cj
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import has_default_gossip, make_algorithm

PyTree = Any
LAYERS, ROWS = 12, 70  # 840 rows in all, which most segment counts divide evenly
STEPS = 512  # steps in which to look for exchanges


class Exchange(NamedTuple):
    """One exchange as matrices: row i holds the share of each worker's parameters in what worker i has afterwards."""

    step: int
    layer: Float[np.ndarray, "workers workers"]  # of the first layer
    model: Float[np.ndarray, "workers workers"]  # mean over all layers


def exchanges(config: Plan, count: int) -> list[Exchange]:
    """Measure the mixing matrices of an algorithm's first `count` exchanges, on a model of twelve equal layers.

    Every worker starts with a different vector, and the algorithm mixes them at learning rate zero. Raises `ValueError`
    for config keys that do not fit together.
    """
    if config.algorithm == "allreduce":  # AllReduce sends only gradients, and would warn of unequal workers
        return []
    n = config.num_workers
    worker_params = {f"layer{i}/kernel": jnp.zeros((ROWS, n)) for i in range(LAYERS)}
    # Weight deltas change only the rounding, and need workers that start equal. The low-rank mean is no exchange
    # between peers. Of DiLoCo, this shows the mean itself, without rounding or a longer outer step.
    exact = {"wire": "float32", "learning_rate": 1.0, "momentum": 0.0, "isotropic": False, "delay": 0}
    keys = {"relative": False, "mean_rank": None} | {f"diloco.{key}": exact[key] for key in exact}
    if is_default := has_default_gossip(config):  # it has peers of its own, and its grid would have to grow first
        keys |= {"relative": None, f"{config.algorithm}.wire": "float32"}
    config = derive(config, keys)
    # Adam has both moments, which some algorithms exchange too.
    algorithm = make_algorithm(config, optax.adam(0.0), worker_params)

    def exchange(params: PyTree, step: jax.Array) -> PyTree:
        """Apply one update with zero gradients, which only mixes the parameters."""
        zeros = jax.tree.map(jnp.zeros_like, params)
        # The reference weights for deltas and DiLoCo's slow weights must start equal on all workers, so they start from
        # zeros. The algorithm `outer` starts from each worker's own parameters.
        is_relative = config.algorithm == "crossover" and config.crossover.renew_every is not None
        state = algorithm.init(zeros if is_relative or config.algorithm == "diloco" else params)
        if is_default:  # its message waits in the state
            _, state = algorithm.update(zeros, state, params, step)
        return algorithm.update(zeros, state, params, step)[0]

    # Worker i starts with the i-th unit vector, so after mixing it holds row i of the mixing matrix.
    one_hot_params = jax.tree.map(lambda x: jnp.broadcast_to(jnp.eye(n)[:, None], (n, *x.shape)), worker_params)
    mix = cj.per_worker(exchange, n, replicated=["step"], donate=False)
    layers = ((step, [np.mean(x, 1) for x in jax.tree.leaves(mix(one_hot_params, step))]) for step in range(STEPS))
    candidates = (Exchange(step, matrices[0], np.mean(matrices, 0)) for step, matrices in layers)
    return list(
        itertools.islice((own for own in candidates if not np.allclose(own.model, np.eye(n), atol=1e-3)), count)
    )
