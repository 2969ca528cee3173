"""Lists the gossip that a new run in several processes may take, and fills in what any exchange leaves open.

The default is `plan.default_gossip`: overlapped, unless `find_obstacle` names a reason to block. `--link` obeys the
same reasons.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import contains_node
from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import format_flags
from crossover_jax.trainer import processes, user_code
from crossover_jax.trainer.configs.config import (
    basis,
    derive,
    given_values,
    is_fixed,
    is_given,
    is_open,
    setting,
    with_values,
)
from crossover_jax.trainer.configs.keys import KEYS, Plan
from crossover_jax.trainer.core.algorithms import ALGORITHMS, GOSSIP_PRESETS
from crossover_jax.trainer.core.applied_rate import trial_optimizer
from crossover_jax.trainer.core.optimizers import OPTIMIZERS
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning.admission import has_room
from crossover_jax.trainer.planning.footprint import is_simulated, workers_per_device
from crossover_jax.trainer.settings.checks import flat_settings
from crossover_jax.trainer.settings.diloco import choose_streaming
from crossover_jax.trainer.settings.link import allowed_rank, exchange_to_keys
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables, list_parameter_shapes


def list_candidates(config: Plan, cluster: Cluster) -> list[dict[str, Any]]:
    """List the keys of the exchanges to try, in order of preference. No keys stand for the plan's own exchange."""
    groups = ("algorithm_options.", *(f"{name}." for name in ALGORITHMS))
    has_keys = any(key.startswith(groups) for key in given_values(config))
    is_decided = setting(config, "algorithm").origin != "default" or has_keys or config.link is not None
    has_processes = cluster.num_hosts > 1 or jax.process_count() > 1
    if is_decided or not has_processes or config.num_workers == 1 or is_simulated(config, cluster):
        return [{}]
    overlaps = [config.overlap] if is_given(config, "overlap") else [True, False]
    return [exchange_to_keys(_get_default(config, overlap=overlap), config) for overlap in overlaps]


def announce(candidates: Sequence[Mapping[str, Any]], config: Plan, obstacle: str | None) -> None:
    """Say which of the `candidates` of `list_candidates` the run takes, and why."""
    if any(candidates):
        flags = format_flags(_get_default(config, overlap=config.overlap))
        reason = obstacle or "you have turned that off"
        form = "overlapped with compute" if config.overlap else f"not overlapped, since {reason}"
        processes.say(f"exchange: taking {flags}, gossip in int8, {form}; --link=auto measures the network and chooses")


def fill_exchange(config: Plan, cluster: Cluster) -> Plan:
    """Choose the open keys of the plan's algorithm."""
    config = _choose_peers(choose_streaming(config))
    if cluster.target.platform != "tpu":
        return config
    # TPUs get a topology with few permutes. The choice is stored, so other devices resume with it.
    keys = [key for key in ("crossover.all_pairs", "crossover_overlap.all_pairs") if is_open(config, key)]
    return with_values(config, {key: False for key in keys if not KEYS[key].unmet_readers(flat_settings(config))})


def _choose_peers(config: Plan) -> Plan:
    """Choose to how many peers the default gossip sends. Pure gossip that grows takes more, unless somebody chose."""
    key = GOSSIP_PRESETS.get(config.algorithm)
    if key is None or config.num_workers is None or not is_open(config, key):
        return config
    peers = plan.default_peers(config.num_workers)
    if not is_fixed(config, key):
        return with_values(config, {key: peers if config.mean_rank == 0 else 1})
    is_outgrown = config[key] == plan.default_peers(basis(config).stored["num_workers"]) < peers
    return with_values(config, {key: peers}) if is_outgrown and not config.mean_rank else config


def choose_mean_rank(config: Plan, task: Task) -> Plan:
    """Give a new run of the default gossip its low-rank mean. The rank is stored, so that the rule may change."""
    is_unset = config.mean_rank is None and setting(config, "mean_rank").origin != "stored"
    has_one_peer = config.algorithm in GOSSIP_PRESETS and config[GOSSIP_PRESETS[config.algorithm]] == 1
    if not (is_unset and has_one_peer):
        return config
    rank = plan.default_rank(list_parameter_shapes(task), config.num_workers)
    if rank:
        processes.say(f"exchange: all workers also average each matrix exactly along {rank} directions (mean_rank)")
    return with_values(config, {"mean_rank": rank or None})


def find_obstacle(config: Plan, task: Task | None, cluster: Cluster) -> str | None:
    """Return why the plan's gossip should not overlap with compute, or None. Memory counts only with a `task`.

    All processes must call this, outside of any `processes.agreement` block.
    """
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
    # With --link, the estimate would reserve room for an exchange that is yet to be chosen.
    is_short = task is not None and not has_room(derive(config, {"link": None}), task, cluster)
    return "overlapped messages may not fit in memory" if is_short else None


def _has_heavy_ball(config: Plan, task: Task | None) -> bool:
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


def _get_default(config: Plan, *, overlap: bool) -> plan.Exchange:
    return plan.default_gossip(config.num_workers or 2, overlap=overlap, rank=allowed_rank(config))
