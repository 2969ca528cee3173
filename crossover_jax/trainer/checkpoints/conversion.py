"""Converts a checkpoint for a run that resumes with another algorithm, or from a single averaged replica.

All new workers start from one replica's weights and optimizer state. `was` holds the checkpoint's settings and `now`
those of the resumed run. Adam's second moment needs care: gossip Adam tracks a worker's own gradient, together with an
estimate of how much of that moment is noise, while AllReduce tracks the mean gradient.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

import crossover_jax as cj
from crossover_jax._base.leaves import PyTree, flatten, is_none
from crossover_jax.algorithms.adam import ScaleByGossipAdamState, is_adam_state
from crossover_jax.algorithms.default_state import with_posted_statistics
from crossover_jax.algorithms.optimizers import match_class_names
from crossover_jax.algorithms.shared_adam import SharedAdamState
from crossover_jax.trainer.checkpoints.single_replica import get_optimizer_state, replace_optimizer_state
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.configs.keys import ALGORITHMS, DEFAULTS, Plan, optimizer_family
from crossover_jax.trainer.core.algorithms import corrects_muon, has_default_gossip, make_algorithm
from crossover_jax.trainer.core.optimizers import OPTIMIZERS, make_optimizer
from crossover_jax.trainer.core.program import Program
from crossover_jax.trainer.core.step import TrainState, init_state
from crossover_jax.trainer.tasks.variables import by_name
from crossover_jax.trainer.user_code import is_user_code
from crossover_jax.workers.mesh import Workers

Settings = Mapping[str, Any]
LEAST_SHARE = 1e-6  # a signal of 0 stands for no estimate
_is_schedule_state = match_class_names("ScaleByScheduleState", "WrappedScheduleState")


def find_earlier_shapes(was: Settings, config: Plan, program: Program) -> TrainState | None:
    """Return the shapes of one worker's state under the algorithm and optimizer of the checkpoint's settings `was`.

    Returns None if these have not changed, or cannot be converted. All other settings are those of `config`, so the
    checkpoint of another model or optimizer does not fit these shapes, and is refused.
    """
    names = ["muon.plain", *(key.name for key in ALGORITHMS if key.name in DEFAULTS)]
    if was["optimizer"] in optimizer_family(config["optimizer"]):
        names += ["optimizer", *(name for name in DEFAULTS if name.startswith(f"{was['optimizer']}."))]
    if config.optimizer not in OPTIMIZERS:
        names += ["schedule.decay", "schedule.warmup"]  # at a constant rate, its state has no count for a schedule
    changes = {name: was[name] for name in names if was[name] != config[name]}
    if is_user_code(was["algorithm"]):
        return None
    earlier = derive(config, changes | {"num_workers": was["num_workers"]})
    is_same = not changes and corrects_muon(earlier) == corrects_muon(config)  # a single worker's Muon is plain
    if is_same or not _exposes_optimizer_state(config, program, program.shapes):
        return None
    params, model_state, _ = program.shapes
    optimizer = make_optimizer(earlier, num_steps=1, roles=program.task.roles)
    algorithm = make_algorithm(earlier, optimizer, params, task=program.task)
    shapes = jax.eval_shape(partial(init_state, algorithm=algorithm), params, model_state)
    return shapes if _exposes_optimizer_state(earlier, program, shapes) else None


def _exposes_optimizer_state(config: Plan, program: Program, shapes: TrainState) -> bool:
    """Whether `get_optimizer_state` can extract the optimizer's state from this algorithm's state."""
    optimizer = make_optimizer(config, num_steps=1, roles=program.task.roles)
    convert = with_posted_statistics if has_default_gossip(config) else lambda state: state
    expected = jax.eval_shape(lambda params: convert(optimizer.init(params)), shapes.params)
    return by_name(get_optimizer_state(shapes.algorithm)).keys() == by_name(expected).keys()


def start_workers(
    replica: TrainState, was: Settings, now: Settings, program: Program, workers: Workers, step: int = 0
) -> TrainState:
    """Initialize all workers from a single replica, which a run with the settings `was` has saved at `step`."""

    def at_step(node: PyTree) -> PyTree:
        return node._replace(count=node.count + step) if _is_schedule_state(node) else node

    def start_worker(replica: TrainState) -> TrainState:
        params, model_state, stored = jax.tree.map(lambda leaf: leaf[0], replica)
        state = init_state(params, model_state, program.algorithm)
        initial = jax.tree.map(at_step, get_optimizer_state(state.algorithm), is_leaf=_is_schedule_state)
        optimizer_state = convert_optimizer_state(stored, initial, was, now)
        return state._replace(algorithm=replace_optimizer_state(state.algorithm, optimizer_state))

    def start_all(replica: TrainState) -> TrainState:
        return cj.copies(partial(start_worker, replica), workers, specs=program.specs)

    target = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    return jax.jit(start_all, out_shardings=jax.tree.map(lambda leaf: leaf.sharding, target))(replica)


def convert_optimizer_state(stored: PyTree, initial: PyTree, was: Settings, now: Settings) -> PyTree:
    """Fill the `initial` optimizer state with the `stored` leaves of the same name, converting Adam's moments."""
    shares = list(map(_read_signal_shares, filter(is_adam_state, jax.tree.leaves(stored, is_leaf=is_adam_state))))
    if _squares_mean_gradient(now):
        stored = jax.tree.map(partial(_leave_gossip_adam, was=was), stored, is_leaf=is_adam_state)
    stored_leaves = by_name(stored)
    names, leaves, treedef = flatten(initial)
    state = treedef.unflatten(stored_leaves.get(name, leaf) for name, leaf in zip(names, leaves, strict=True))

    def enter(node: PyTree) -> PyTree:
        return _enter_gossip_adam(node, shares.pop(0) if shares else None) if is_adam_state(node) else node

    return jax.tree.map(enter, state, is_leaf=is_adam_state)


def _squares_mean_gradient(settings: Settings) -> bool:
    """Whether Adam's second moment is that of the workers' mean gradient, which is up to n times below a worker's."""
    return settings["algorithm"] == "allreduce" or settings["optimizer"] == "oracle_adamw"


def _read_signal_shares(adam: ScaleByGossipAdamState | SharedAdamState) -> jax.Array:
    """Return the share of each leaf's second moment that is not noise. Without an estimate it is 1, for small steps."""
    if isinstance(adam, SharedAdamState):
        return jnp.clip(1 - adam.noise[: len(_sum_moments(adam.nu))], 0, 1)  # without leaves, it holds a stand-in
    signals, totals = jnp.array(adam.signal), jnp.array(_sum_moments(adam.nu))
    return jnp.where(signals == 0, 1.0, jnp.clip(signals / totals, 0, 1))


def _leave_gossip_adam(node: PyTree, was: Settings) -> PyTree:
    """Rescale gossip Adam's second moment from a worker's gradient to the workers' mean gradient."""
    if not is_adam_state(node):
        return node
    factors = 1 / was["num_workers"] + (1 - 1 / was["num_workers"]) * _read_signal_shares(node)
    moments, treedef = jax.tree.flatten(node.nu, is_leaf=is_none)
    scaled = (None if nu is None else nu * factor.astype(nu.dtype) for nu, factor in zip(moments, factors, strict=True))
    return node._replace(nu=treedef.unflatten(scaled))


def _enter_gossip_adam(adam: ScaleByGossipAdamState | SharedAdamState, shares: jax.Array | None) -> PyTree:
    """Give gossip Adam the stored shares of the signal. Plain Adam has none, and its moment counts as all signal.

    To take that for noise would make steps up to √n times too long.
    """
    totals = jnp.array(_sum_moments(adam.nu))
    shares = jnp.ones_like(totals) if shares is None else shares
    if isinstance(adam, SharedAdamState):
        return adam._replace(noise=adam.noise.at[: len(shares)].set(1 - shares))
    return adam._replace(signal=tuple(jnp.maximum(shares, LEAST_SHARE) * totals))


def _sum_moments(nu: PyTree) -> list[jax.Array]:
    return [jnp.sum(0 if x is None else jnp.real(x), dtype=jnp.float32) for x in jax.tree.leaves(nu, is_leaf=is_none)]
