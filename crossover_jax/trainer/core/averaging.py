"""Computes the averaged model for an evaluation, and the workers' distances to it, with a single mean over workers."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._base.leafwise import map_and_stack
from crossover_jax._base.leaves import contains_node, flatten, is_none, travels
from crossover_jax.algorithms.algorithm import RelativeState
from crossover_jax.algorithms.default_state import is_gossip_state
from crossover_jax.algorithms.diloco import is_diloco_state
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.outer_steps import RelativeOuterState
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.models.segments import fine
from crossover_jax.workers.mesh import Workers, get_mesh

PyTree = Any
Model = tuple[PyTree, PyTree]  # parameters and model state
# With int4, the mean's quantization error would be as large as the distance between workers, and would hide it.
WIRE = "int8"


class SharedWeights(NamedTuple):
    """Weights that all workers hold already. Evaluation uses them as the mean, and averages only the model state."""

    weights: PyTree = None  # None, for the tree or for a leaf, means to use the worker's own parameters


class RoughMean(NamedTuple):
    """Stands for a reference where the algorithm keeps none: the workers first average their whole weights in int8.

    The two means send half the bytes of an exact one, and keep about 16 bits however far apart the workers are.
    """


def get_shared_weights(state: TrainState) -> SharedWeights:
    """Return the weights that all workers share: the slow weights of `diloco`, or else a marker for the parameters."""
    return SharedWeights(state.algorithm.slow if is_diloco_state(state.algorithm) else None)


def shared_reference(state: TrainState) -> PyTree | None:
    """Return the reference for a mean of weight deltas: the algorithm's, if it has one for every leaf, or else None.

    The default gossip has `RoughMean`.
    """

    def has_reference(node: Any) -> bool:
        return isinstance(node, RelativeState | RelativeOuterState)

    for node in filter(has_reference, jax.tree.leaves(state.algorithm, is_leaf=has_reference)):
        if jax.tree.map(jnp.shape, node.reference) == jax.tree.map(jnp.shape, state.params):
            return node.reference
    return RoughMean() if contains_node(state.algorithm, is_gossip_state) else None


def mean_on_worker(model: Model, reference: PyTree | None, specs: PyTree = None) -> Model:
    """Average the model over all workers, inside `per_worker`. With a `reference`, quantized weight deltas are sent."""
    params, model_state = model
    model_state = cj.average(specs=P())(model_state, 0)
    if isinstance(reference, SharedWeights):
        shared = jax.tree.map(lambda x, own: own if x is None else x, reference.weights, params, is_leaf=is_none)
        return shared, model_state
    if reference is None:
        return cj.average(specs=specs)(params, 0), model_state
    with_mean = cj.average(specs=specs, wire=WIRE).with_mean
    assert with_mean is not None
    if isinstance(reference, RoughMean):
        _, reference = with_mean(params, 0)
    _, mean = with_mean(jax.tree.map(difference, params, reference), 0)
    return jax.tree.map(lambda x, r, d: (r.astype(d.dtype) + d).astype(x.dtype), params, reference, mean), model_state


def mean_and_distances(
    models: Model, reference: PyTree | None, *, workers: Workers, specs: TrainState | None
) -> tuple[Model, jax.Array]:
    """Return the averaged model, and each worker's squared distances to it, `[workers, parameters]`.

    On a mesh every worker holds the mean. Simulated workers share a single copy, with a leading axis of 1.
    """
    if get_mesh(workers) is not None:
        out_specs = None if specs is None else (specs.params, specs.model_state)
        on_worker = partial(mean_on_worker, specs=None if specs is None else specs.params)
        mean = cj.per_worker(on_worker, workers, out_specs=out_specs, donate=False)(models, reference)
        # Leaves that are never exchanged, such as counters, take the first worker's value, as in an export.
        mean = jax.tree.map(lambda x: x if travels(x) else jnp.broadcast_to(x[:1], x.shape), mean)
    elif reference is None:
        mean = jax.tree.map(lambda x: x[None], cj.mean_over_workers(models))
    else:
        mean = jax.tree.map(lambda x: x[:1], cj.per_worker(mean_on_worker, workers, donate=False)(models, reference))
    distances = partial(_squared_distances, is_sharded=isinstance(workers, Mesh) and len(workers.axis_names) > 1)
    return mean, map_and_stack(distances, jax.tree.leaves(models[0]), jax.tree.leaves(mean[0])).T


def sum_by_segment(params: PyTree, values: np.ndarray) -> dict[str, float]:
    """Sum per-leaf values by model block. The blocks are the paper's segments, whichever segments the run sends."""
    names, _, _ = flatten(params)
    sums = dict.fromkeys(sorted(map(fine, names)), 0.0)
    for name, value in zip(names, values, strict=True):
        sums[fine(name)] += value
    return sums


@partial(jax.jit, static_argnames="is_sharded")
def _squared_distances(leaf: jax.Array, mean: jax.Array, *, is_sharded: bool) -> jax.Array:
    """Return each worker's squared distance to the mean, for one leaf."""
    if not travels(leaf):
        return jnp.zeros(len(leaf))
    squares = jnp.square(jnp.abs(difference(leaf, jnp.broadcast_to(mean, leaf.shape))))
    if not is_sharded:  # XLA:CPU is slow to compile a sum over the four axes of a filter
        squares = squares.reshape(len(leaf), -1)
    return squares.sum(tuple(range(1, squares.ndim)))
