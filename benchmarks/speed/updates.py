"""Optimizer and exchange alone, without a gradient, for 64 simulated workers."""

import time
from typing import Any

import jax
import numpy as np
import optax

import crossover_jax as cj
from benchmarks.speed import floor
from crossover_jax.trainer import models

PyTree = Any
WORKERS = floor.WORKERS


def of_resnet() -> dict[str, float]:
    shapes = jax.eval_shape(lambda: models.build("resnet8", num_classes=10, image_shape=(28, 28, 1), seed=0)[1])
    return _timed("optax", shapes) | _timed("crossover", shapes) | _timed("multi_gossip", shapes) | floor.updates()


def of_many_leaves() -> dict[str, float]:
    shapes = [jax.ShapeDtypeStruct((8, 8), np.float32)] * 1000
    return _timed("optax", shapes) | _timed("crossover", shapes)


def _optimizer(name: str) -> optax.GradientTransformation:
    sgd = optax.sgd(0.1, momentum=0.9)
    if name == "crossover":
        return cj.as_optax(cj.crossover_sgd(sgd, WORKERS))
    if name == "multi_gossip":
        return cj.as_optax(cj.mix_after(sgd, cj.multi_gossip(WORKERS)))
    return sgd


def _timed(name: str, shapes: PyTree) -> dict[str, float]:
    """Seconds of an update, and of tracing and compiling it."""
    optimizer = _optimizer(name)
    rng = np.random.default_rng(0)

    def update(state: PyTree, grads: PyTree) -> PyTree:
        params, optimizer_state = state
        updates, optimizer_state = optimizer.update(grads, optimizer_state, params)
        return optax.apply_updates(params, updates), optimizer_state

    def random_values(leaf: jax.ShapeDtypeStruct) -> jax.Array:
        return jax.device_put(rng.random((WORKERS, *leaf.shape)).astype(leaf.dtype))

    shapes = jax.tree.leaves(shapes)
    state, grads = jax.tree.map(random_values, ((shapes, jax.eval_shape(optimizer.init, shapes)), shapes))
    jax.clear_caches()
    began = time.perf_counter()
    step = cj.per_worker(update, WORKERS).lower(state, grads).compile()
    compile_seconds = time.perf_counter() - began
    return {name: floor.seconds_per_call(step, state, grads), f"{name}_compile": compile_seconds}
