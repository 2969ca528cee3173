"""Chooses the learning rate, last of all, since it depends on the optimizer, the exchange and the run's length."""

import math
from functools import partial

import jax

import crossover_jax as cj
from crossover_jax.algorithms.muon import default_rate
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import (
    basis,
    get_request,
    given_values,
    is_fixed,
    is_given,
    is_open,
    with_values,
)
from crossover_jax.trainer.configs.keys import RATE, Plan
from crossover_jax.trainer.core.algorithms import ALGORITHMS, corrects_muon
from crossover_jax.trainer.core.muon import roles_for_muon
from crossover_jax.trainer.core.optimizer_use import finds_step_size
from crossover_jax.trainer.core.optimizers import optimizer_definition
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.settings.checks import config_of
from crossover_jax.trainer.settings.optimizer import gossips_at_every_step
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables

DECAY, B2 = "muon.weight_decay", "muon.b2"
RATE_FACTOR = 2.0  # plain AdamW did best at this multiple of AllReduce's rate, with four and with eight workers


def choose_learning_rate(config: Plan, task: Task, *, is_by_link: bool = False) -> Plan:
    """Choose the learning rate where the preset's does not suit the optimizer, or the exchange that --link chose."""
    if config.optimizer == "muon":
        return _choose_for_muon(config, task)
    if is_fixed(config, RATE):
        return config
    if finds_step_size(config, task):
        processes.say(f"recipe: {RATE}=1, a factor on the step size that {config.optimizer} finds")
        return with_values(config, {RATE: 1.0})
    is_too_slow = optimizer_definition(config).with_gossip and _count_gossip_workers(config) > 1
    if is_by_link and is_too_slow and is_open(config, RATE):
        return with_values(config, {RATE: config[RATE] * min(math.sqrt(config.num_workers), RATE_FACTOR)})
    return config


def with_muon_defaults(config: Plan, task: Task, *, has_length: bool, gossip_workers: int) -> Plan:
    """Return the plan with Muon's learning rate, weight decay and b2 for this model.

    Only a run that `has_length` gets a weight decay that suits its number of steps.
    """
    keys = [key for key in (RATE, DECAY, B2) if not is_fixed(config, key)]
    if not keys or task.roles is None:
        return config
    num_steps = count_steps(config, task.train_data) if has_length else None
    defaults = _compute_defaults(config, task, RATE in keys, num_steps, gossip_workers)
    config = with_values(config, {key: defaults[key] for key in keys})
    processes.say(f"recipe: {', '.join(f'{key}={config[key]:g}' for key in keys)}, for Muon on this model")
    return config


def _choose_for_muon(config: Plan, task: Task) -> Plan:
    """Choose Muon's settings for the model and the exchange."""
    has_length = config.steps is not None or task.train_data is not None
    config = with_muon_defaults(config, task, has_length=has_length, gossip_workers=_count_gossip_workers(config))
    if basis(config).stored.get("optimizer") == "muon":
        return _adapt_to_algorithm(config, task)
    if is_given(config, RATE) and config.link is None:
        _note_low_rate(config, task)
    return config


def automatic_muon_keys(config: Plan) -> list[str]:
    """Return Muon's automatically chosen keys, which may change on a resume without --allow_config_change."""
    if config.optimizer != "muon" or basis(config).stored.get("optimizer") != "muon":
        return []
    return [key for key in (RATE, DECAY) if key not in given_values(config)]


def _count_gossip_workers(config: Plan) -> int:
    """Return the number of workers if they gossip in every step and Muon is not corrected for that, and else 1."""
    return config.num_workers if gossips_at_every_step(config, config.num_workers) and not corrects_muon(config) else 1


def _note_low_rate(config: Plan, task: Task) -> None:
    """Tell the user if their learning rate is below gossip's default, as one that was tuned for AllReduce is."""
    num_workers = _count_gossip_workers(config)
    if num_workers == 1:
        return
    alone, gossiping = (_compute_defaults(config, task, True, None, count)[RATE] for count in (1, num_workers))
    if config[RATE] < gossiping:
        processes.say(
            f"note: with {num_workers} workers that gossip, Muon needs about {gossiping / alone:.2g} times AllReduce's "
            f"learning rate. If {config[RATE]:g} was tuned for AllReduce, raise it, or leave it out for {gossiping:g}."
        )


def _adapt_to_algorithm(config: Plan, task: Task) -> Plan:
    """Recompute Muon's default learning rate if a resumed run switches to or from gossip with uncorrected steps.

    Any other learning rate is kept, with a warning.
    """
    stored = config_of(basis(config).stored)
    is_same = config.algorithm == stored.algorithm and corrects_muon(config) == corrects_muon(stored)
    if is_same or not {config.algorithm, stored.algorithm} <= ALGORITHMS.keys():
        return config
    old_workers, new_workers = _count_gossip_workers(stored), _count_gossip_workers(config)
    if (old_workers > 1) == (new_workers > 1) or config[RATE] != stored[RATE]:
        return config
    num_steps = count_steps(config, task.train_data)
    old, new = (_compute_defaults(config, task, True, num_steps, count) for count in (old_workers, new_workers))
    if old[RATE] == new[RATE]:
        return config
    keys = automatic_muon_keys(config)
    if RATE in keys and stored[RATE] == old[RATE]:
        return with_values(config, {key: new[key] for key in keys})
    processes.say(
        f"WARNING: Muon keeps the learning rate {stored[RATE]:g}, though its default is now "
        f"{new[RATE] / old[RATE]:.2g} times that of the stored run. To change it, pass --lr, and add {RATE} to "
        "--allow_config_change."
    )
    return config


def _compute_defaults(
    config: Plan, task: Task, is_rate_open: bool, num_steps: int | None, gossip_workers: int
) -> dict[str, float]:
    """Compute Muon's default learning rate, weight decay and b2 for the task.

    Pretrained weights keep the values that their config has for AdamW, whose steps are as long as Muon's.
    """
    values = {RATE: config[RATE], DECAY: get_request(config).adamw.weight_decay, B2: 0.99}
    if task.pretrained is None and task.frozen is None:
        assert task.roles is not None
        params = jax.eval_shape(partial(first_variables, task, 0)).params
        roles = roles_for_muon(task.roles, config.muon.include, config.muon.exclude)
        # Unlike `muon_defaults`, this does not warn of a model without matrices. The run's start-up notes do that.
        rate = default_rate(params, roles, gossip_workers) if is_rate_open else config[RATE]
        values[RATE], decay = cj.muon_defaults(params, roles, num_steps or 1, rate)
        if num_steps is not None:
            values[DECAY] = decay
    return values
