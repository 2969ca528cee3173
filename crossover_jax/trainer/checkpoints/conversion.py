"""Turns the state of a run that gossiped into that of AllReduce, with the optimizer's moments and step count."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax
from ml_collections import ConfigDict

from crossover_jax.algorithms.adam import ScaleByGossipAdamState
from crossover_jax.algorithms.lars import GossipTrustRatioState, TrustRatioState
from crossover_jax.trainer.configs.keys import ALGORITHMS, DEFAULTS, OPTIMIZERS
from crossover_jax.trainer.core.optimizers import make_optimizer, optimizer_for_allreduce
from crossover_jax.trainer.core.program import Program, program_of
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.user_code import is_user_code
from crossover_jax.workers.mesh import Workers

PyTree = Any


def can_convert(was: Mapping[str, Any], now: Mapping[str, Any]) -> bool:
    """Whether a run with the settings `was` goes on as AllReduce, with an optimizer that has the same moments."""
    optimizer = optimizer_for_allreduce(was["optimizer"])
    has_same_chain = now["optimizer"] == optimizer and (was["clip_norm"] is None) == (now["clip_norm"] is None)
    return now["algorithm"] == "allreduce" != was["algorithm"] and not is_user_code(was["algorithm"]) and has_same_chain


class Conversion:
    """From the state of a run with the settings `was` to that of `program`, which `config` describes."""

    def __init__(self, was: Mapping[str, Any], config: ConfigDict, program: Program, workers: Workers):
        earlier = config.copy_and_resolve_references()
        names = [key.name for key in (*OPTIMIZERS, *ALGORITHMS) if key.name in DEFAULTS]
        earlier.update_from_flattened_dict({name: was[name] for name in names if was[name] != config[name]})
        self.earlier_program = program_of(earlier, program.task, workers, num_steps=1)
        self._algorithm = program.algorithm
        self._num_workers = was["num_workers"]
        optimizer = make_optimizer(earlier, num_steps=1, roles=program.task.roles)
        optimizer_state = jax.eval_shape(optimizer.init, program.shapes.params)
        self._optimizer_structure = jax.tree.structure(optimizer_state)

    def __call__(self, state: TrainState) -> TrainState:
        """Convert the state of all workers."""
        return jax.vmap(self._of_worker, axis_name="worker")(state)

    def _of_worker(self, state: TrainState) -> TrainState:
        def is_optimizer(node: PyTree) -> bool:
            return jax.tree.structure(node) == self._optimizer_structure

        params = self.earlier_program.algorithm.model(state.params, state.algorithm)
        optimizer_state = next(filter(is_optimizer, jax.tree.leaves(state.algorithm, is_leaf=is_optimizer)))
        optimizer_state = jax.tree.map(self._as_plain, optimizer_state, is_leaf=_is_of_gossip)
        structure = jax.tree.structure(jax.eval_shape(self._algorithm.init, params))  # only the optimizer's state
        return state._replace(params=params, algorithm=structure.unflatten(jax.tree.leaves(optimizer_state)))

    def _as_plain(self, node: PyTree) -> PyTree:
        """Adam's second moment becomes that of the average gradient, as `scale_by_gossip_adam` estimates it."""
        if isinstance(node, GossipTrustRatioState):
            return TrustRatioState(node.count)
        if not isinstance(node, ScaleByGossipAdamState):
            return node
        noise_share = 1 / self._num_workers

        def of_average(moment: jax.Array, signal: jax.Array) -> jax.Array:
            ratio = jnp.where(signal == 0, 1.0, jnp.clip(signal / jnp.sum(moment, dtype=jnp.float32), 0, 1))
            return moment * (noise_share + (1 - noise_share) * ratio).astype(moment.dtype)

        signals = jax.tree.structure(node.nu, is_leaf=lambda leaf: leaf is None).unflatten(node.signal)
        nu = jax.tree.map(
            lambda signal, moment: None if moment is None else of_average(moment, signal), signals, node.nu
        )
        return optax.ScaleByAdamState(node.count, node.mu, nu)


def _is_of_gossip(node: PyTree) -> bool:
    return isinstance(node, ScaleByGossipAdamState | GossipTrustRatioState)
