"""Chooses the gossip of a new run whose workers lie in several processes, if the user has chosen no algorithm.

That is `plan.default_gossip`: overlapped, unless `find_obstacle` names a reason to block. `--link` obeys the same
reasons. All processes must call these functions, outside of any `processes.agreement` block.
"""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import optax
from ml_collections import ConfigDict

from crossover_jax._base.leaves import contains_node
from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import format_flags
from crossover_jax.trainer import processes, user_code
from crossover_jax.trainer.configs.config import given_values, setting, with_values
from crossover_jax.trainer.core.algorithms import GOSSIP_PRESETS
from crossover_jax.trainer.core.applied_rate import trial_optimizer
from crossover_jax.trainer.core.optimizers import OPTIMIZERS
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning.admission import has_room
from crossover_jax.trainer.planning.footprint import is_simulated, workers_per_device
from crossover_jax.trainer.settings.layout import planned_language_task
from crossover_jax.trainer.settings.link import (
    allowed_rank,
    exchange_to_keys,
    with_keys,
)
from crossover_jax.trainer.settings.stored import StoredSettings, is_algorithm_open
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables, list_parameter_shapes

NO_ROOM = "overlapped messages may not fit in memory"


def choose_gossip_and_sizes(
    config: ConfigDict, choose_sizes: Callable[[ConfigDict], ConfigDict], cluster: Cluster, recorded: StoredSettings
) -> ConfigDict:
    """Choose algorithm and sizes together, since the number of workers decides the one, and its memory the other."""
    has_processes = cluster.num_hosts > 1 or jax.process_count() > 1
    if recorded.values or cluster.is_island or not has_processes or not is_algorithm_open(config):
        return choose_sizes(config)
    # The blocking form needs the least memory, and so allows the most workers.
    num_workers = choose_sizes(_with_gossip(config, 2, overlap=False)).num_workers
    if num_workers == 1 or is_simulated(config, cluster):
        return choose_sizes(config)
    overlapped = choose_sizes(_with_gossip(config, num_workers, overlap=True))
    with processes.agreement():
        task = planned_language_task(overlapped, cluster) if cluster.pool_bytes else None
    if overlapped.num_workers == num_workers and not find_obstacle(overlapped, task, cluster):
        return overlapped
    return choose_sizes(_with_gossip(config, num_workers, overlap=False))


def confirm_gossip(config: ConfigDict, task: Task, cluster: Cluster) -> ConfigDict:
    """Fall back to blocking gossip if the task rules out the chosen overlap, and say what the run takes."""
    if setting(config, "algorithm").origin != "chosen" or not is_algorithm_open(config) or cluster.is_island:
        return config
    if "overlap" in given_values(config):
        reason = None if config.overlap else "you have turned that off"
    elif not config.overlap:
        reason = find_obstacle(config, task, cluster) or NO_ROOM
    elif reason := find_obstacle(config, task, cluster):
        config = _with_gossip(config, config.num_workers, overlap=False)
    flags = format_flags(_get_default(config, config.num_workers, overlap=not reason))
    form = f"not overlapped, since {reason}" if reason else "overlapped with compute"
    processes.say(f"exchange: taking {flags}, gossip in int8, {form}; --link=auto measures the network and chooses")
    return config


def choose_mean_rank(config: ConfigDict, task: Task) -> ConfigDict:
    """Give a new run of the default gossip its low-rank mean. The rank is stored, so that the rule may change."""
    is_unset = config.mean_rank is None and setting(config, "mean_rank").origin != "stored"
    has_one_peer = config.algorithm in GOSSIP_PRESETS and config[GOSSIP_PRESETS[config.algorithm]] == 1
    if not (is_unset and has_one_peer):
        return config
    rank = plan.default_rank(list_parameter_shapes(task), config.num_workers)
    if rank:
        processes.say(f"exchange: all workers also average each matrix exactly along {rank} directions (mean_rank)")
    return with_values(config, {"mean_rank": rank or None})


def find_obstacle(config: ConfigDict, task: Task | None, cluster: Cluster) -> str | None:
    """Return why the config's gossip should not overlap with compute, or None. Memory counts only with a `task`."""
    if not plan.can_hide_gossip(config.num_workers):
        return f"the messages of {config.num_workers} workers would queue"
    if (
        cluster.target.platform != "cpu"
        and not is_simulated(config, cluster)
        and workers_per_device(config, cluster) > 1
    ):
        return "workers that share a device cannot hide messages"
    if _has_heavy_ball(config, task):
        return "overlap halves the largest stable learning rate of momentum without `nesterov`"
    return NO_ROOM if task is not None and not has_room(config, task, cluster) else None


def _has_heavy_ball(config: ConfigDict, task: Task | None) -> bool:
    """Return whether the optimizer has momentum that is not known to be Nesterov's."""
    if config.optimizer in OPTIMIZERS:
        keys = config[config.optimizer]
        return bool(keys.get("momentum")) and not keys["nesterov"]
    params = {"kernel": jax.ShapeDtypeStruct((4, 4), jnp.float32)}
    if user_code.is_user_code(config.optimizer):  # it may have masks that fit only the task's parameters
        if task is None:
            return False
        params = jax.eval_shape(partial(first_variables, task, config.seed)).params
    state = jax.eval_shape(trial_optimizer(config).init, params)
    has_momentum = contains_node(state, lambda node: isinstance(node, optax.TraceState))
    return has_momentum and not config.optimizer_options.get("nesterov")


def _with_gossip(config: ConfigDict, num_workers: int, *, overlap: bool) -> ConfigDict:
    return with_keys(config, exchange_to_keys(_get_default(config, num_workers, overlap=overlap), config))


def _get_default(config: ConfigDict, num_workers: int, *, overlap: bool) -> plan.Exchange:
    return plan.default_gossip(num_workers, overlap=overlap, rank=allowed_rank(config))
