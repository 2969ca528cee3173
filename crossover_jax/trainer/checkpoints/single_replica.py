"""Averages all workers' weights, model states and optimizer states into one replica, for smaller checkpoints.

A replica is a `TrainState` with leaves `[1, ...]`, whose `algorithm` is only the optimizer's state. The rest of the
algorithm's state is dropped, and so are gradients and statistics of earlier steps. `conversion.py` makes workers again.
"""

import functools
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, Sharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._base.leaves import OwnGradient, PyTree, is_none, is_own_gradient, travels, widened
from crossover_jax.algorithms.algorithm import RelativeState, identity_model
from crossover_jax.algorithms.default_state import GossipState
from crossover_jax.algorithms.diloco import is_diloco_state
from crossover_jax.algorithms.final_model import find_outliers
from crossover_jax.algorithms.outer_steps import OuterState, RelativeOuterState
from crossover_jax.algorithms.push_sum import PushSumState
from crossover_jax.algorithms.sending_ahead import AheadState
from crossover_jax.algorithms.statistics import is_statistics
from crossover_jax.trainer.core.baselines import NoLoCoState
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.user_code import is_user_code

KEY = "single_replica"  # true in the record of a checkpoint that stores a single replica
SETTING = "checkpoint.single_replica"
# The states of our algorithms, with the field in which each holds the optimizer's.
WRAPPERS: dict[type, str] = {
    GossipState: "optimizer",
    AheadState: "optimizer",
    RelativeState: "optimizer",
    PushSumState: "optimizer",
    OuterState: "inner",
    RelativeOuterState: "inner",
    NoLoCoState: "inner",
}


def has_different_workers(settings: Mapping[str, Any]) -> bool:
    """Whether the workers of a run can have different weights, which they cannot under AllReduce."""
    return settings["num_workers"] > 1 and settings["algorithm"] != "allreduce"


def is_wanted(settings: Mapping[str, Any]) -> bool:
    """Whether checkpoints store only the workers' mean. Where workers are equal, an exact checkpoint is as small."""
    return bool(settings.get(SETTING)) and has_different_workers(settings)


def check_algorithm(settings: Mapping[str, Any], algorithm: cj.Algorithm) -> None:
    """Raise `ValueError` if single replicas are wanted, but the mean of the parameters may not be the model."""
    if is_wanted(settings) and is_user_code(settings["algorithm"]) and algorithm.model is not identity_model:
        raise ValueError(
            f"`config.{SETTING}` must be False for {settings['algorithm']}, whose own `model` may need the state of "
            "all workers, got True: leave it out."
        )


def get_optimizer_state(state: PyTree) -> PyTree:
    """Return the optimizer's part of an algorithm's state. A state of a user's own type is returned whole."""
    field = WRAPPERS.get(type(state))
    return state if field is None else get_optimizer_state(getattr(state, field))


def replace_optimizer_state(state: PyTree, optimizer_state: PyTree) -> PyTree:
    field = WRAPPERS.get(type(state))
    if field is None:
        return optimizer_state
    return state._replace(**{field: replace_optimizer_state(getattr(state, field), optimizer_state)})


def select_leaves(state: TrainState) -> TrainState:
    """Reduce a state, or its shapes, to what a single replica stores: weights, model state and optimizer state."""

    def drop(node: PyTree) -> PyTree:
        return OwnGradient(None) if is_own_gradient(node) else None if is_statistics(node) else node

    optimizer_state = jax.tree.map(
        drop, get_optimizer_state(state.algorithm), is_leaf=lambda node: is_own_gradient(node) or is_statistics(node)
    )
    return state._replace(algorithm=optimizer_state)


def abstract_replica(state: TrainState) -> TrainState:
    """Return the shapes and shardings of `make_replica(state)`."""
    return jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct((1, *leaf.shape[1:]), leaf.dtype, sharding=_choose_sharding(leaf)),
        select_leaves(state),
    )


def make_replica(state: TrainState, *, takes_shared_weights: bool = False) -> TrainState:
    """Average the workers' states into one replica, excluding DiLoCo's outliers. All processes must call this.

    With `takes_shared_weights`, the replica's parameters are DiLoCo's slow weights. Push-sum parameters need no
    normalization, because the push-sum weights average to 1.

    Training waits for this. Each worker sends about the replica's size, which the metrics of sent bytes do not count,
    and holds an equal share of it. For an array that cannot be sharded over the workers, each worker sends four times
    as much and holds the whole result.
    """
    jax.block_until_ready(state)
    is_included = np.ones(len(jax.tree.leaves(state)[0]), bool)
    if is_diloco_state(state.algorithm):
        outliers = find_outliers(state.params, state.algorithm).outliers
        if len(outliers) < len(is_included):
            is_included[list(outliers)] = False
    if takes_shared_weights:
        shared = state.algorithm.slow
        params = jax.tree.map(lambda slow, own: own if slow is None else slow, shared, state.params, is_leaf=is_none)
        state = state._replace(params=params)
    shares = tuple(is_included / is_included.sum())

    def average(leaf: jax.Array) -> jax.Array:
        # Waiting keeps the temporaries of only one leaf in memory.
        return jit_average(leaf.sharding, _choose_sharding(leaf), shares)(leaf).block_until_ready()

    return jax.tree.map(average, select_leaves(state))


def _choose_sharding(leaf: Any) -> Sharding:
    """Return a sharding that splits a leaf's mean among the workers, or replicates it if no dimension allows that."""
    sharding = leaf.sharding
    if not _is_sharded_by_workers(sharding):
        return sharding
    worker_axis, *axes = [*sharding.spec, *[None] * (leaf.ndim - len(sharding.spec))]
    workers_per_device, *shard_shape = sharding.shard_shape(leaf.shape)
    num_parts = leaf.shape[0] // workers_per_device
    for dimension, size in enumerate(shard_shape):
        if size and size % num_parts == 0:
            axes[dimension] = tuple(jax.tree.leaves((axes[dimension], worker_axis)))
            break
    return sharding.update(spec=P(None, *axes))


def _is_sharded_by_workers(sharding: Sharding) -> bool:
    return isinstance(sharding, NamedSharding) and len(sharding.spec) > 0 and sharding.spec[0] is not None


@functools.lru_cache(maxsize=64)  # so that only the first save compiles
def jit_average(source: Sharding, target: Sharding, shares: tuple[float, ...]) -> jax.stages.Wrapped:
    """Return a jitted function that averages one leaf over workers, with the weights `shares`.

    The mean of equal values is exact, so frozen weights do not change.
    """

    def average(leaf: jax.Array) -> jax.Array:
        if travels(leaf) and _is_sharded_by_workers(source):
            if source.shard_shape(leaf.shape)[1:] == target.shard_shape(leaf.shape)[1:]:
                return _average_by_allreduce(leaf, np.array(shares))
            leaf = jax.lax.with_sharding_constraint(leaf, target)  # an all-to-all, after which the sum is local
        return cj.resize(leaf, np.array([shares]))

    return jax.jit(average, out_shardings=target)


def _average_by_allreduce(leaf: jax.Array, shares: np.ndarray) -> jax.Array:
    """Average a leaf whose mean cannot be sharded. `resize` would gather all workers' copies on every device."""
    values = leaf.astype(widened(leaf.dtype))
    weights = jnp.asarray(shares, values.dtype).reshape(-1, *[1] * (leaf.ndim - 1))

    def weighted_sum(terms: jax.Array) -> jax.Array:
        return jnp.sum(weights * terms, axis=0, keepdims=True, where=weights != 0)

    mean = weighted_sum(values)
    rounding_error = weighted_sum(jnp.where(jnp.isfinite(mean), values - mean, 0))
    return (mean + rounding_error).astype(leaf.dtype)
