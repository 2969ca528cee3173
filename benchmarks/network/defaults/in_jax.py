"""Our contenders: `alone` sends nothing, `crossover` has no option, and `advised` is the choice of `--link`."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils

import crossover_jax as cj
from benchmarks.network.defaults.job import LEARNING_RATE, MOMENTUM, Job, batch_of, first_layers
from crossover_jax.costs import plan
from crossover_jax.costs.calibration import bits_per_second

PyTree = Any
LATENCY = 1e-4  # seconds, as `--link` assumes


def advice(job: Job) -> plan.Advice:
    num_params = sum(leaf.size for leaf in jax.tree.leaves(first_layers(job)))
    link = plan.Link(bits_per_second(job.rate) / 8, LATENCY)
    return plan.recommend(num_params, job.num_hosts, job.compute_seconds, link, overlap=False)


def algorithm_of(name: str, job: Job) -> cj.Algorithm:
    optimizer = optax.sgd(LEARNING_RATE, MOMENTUM)
    if name == "advised":
        return cj.advised(optimizer, advice(job))
    return cj.mix_after(optimizer, cj.crossover(job.num_hosts) if name == "crossover" else cj.chain())


def loss(layers: PyTree, x: jax.Array, labels: jax.Array) -> jax.Array:
    for kernel, bias in layers[:-1]:
        x = jax.nn.relu(x @ kernel + bias[None])
    kernel, bias = layers[-1]
    return optax.softmax_cross_entropy_with_integer_labels(x @ kernel + bias[None], labels).mean()


class Training:
    """A `Contender`."""

    def __init__(self, name: str, job: Job, host: int):
        algorithm = algorithm_of(name, job)

        def update(state: PyTree, batch: PyTree, step: jax.Array) -> PyTree:
            params, algorithm_state = state
            grads = jax.grad(loss)(algorithm.model(params, algorithm_state), *batch)
            return algorithm.update(grads, algorithm_state, params, step)

        mesh = cj.make_mesh(job.num_hosts)
        layers = jax.tree.map(jnp.asarray, first_layers(job))
        self._update = cj.per_worker(update, mesh, replicated="step")
        self._state = cj.copies(lambda: (layers, algorithm.init(layers)), mesh)
        self._batch = tuple(cj.from_local(array[None], mesh) for array in batch_of(host))
        self._steps = 0

    def step(self) -> None:
        jax.block_until_ready(self._state)  # or a clock would see only how fast steps are queued
        self._state = self._update(self._state, self._batch, np.int32(self._steps))
        self._steps += 1

    def finish(self) -> None:
        jax.block_until_ready(self._state)
        multihost_utils.sync_global_devices("series")
