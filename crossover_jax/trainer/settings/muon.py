"""Chooses Muon's learning rate, weight decay and precision, where the user has set none."""

from functools import partial

import jax
from ml_collections import ConfigDict

import crossover_jax as cj
from crossover_jax.algorithms.muon import default_rate
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import as_given, basis, choose, given_values, is_given, is_open, setting
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.core.muon import roles_for_muon
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.models.language.target import Target
from crossover_jax.trainer.settings.checks import config_of
from crossover_jax.trainer.settings.optimizer import gossips_at_every_step
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables

RATE, DECAY, B2 = "schedule.learning_rate", "muon.weight_decay", "muon.b2"
VERSION, IN_BFLOAT16 = "muon.version", 3


def with_muon_defaults(
    config: ConfigDict, task: Task, *, is_island: bool = False, target: Target | None = None
) -> ConfigDict:
    """Return the config with Muon's hyperparameters for this model, or with those of the resumed run."""
    if config.optimizer != "muon":
        return config
    config = config.copy_and_resolve_references()
    has_bfloat16 = target is not None and target.platform != "cpu" and not target.emulates_bfloat16
    if has_bfloat16 and is_open(config, VERSION):
        choose(config, VERSION, IN_BFLOAT16)
    keys = [key for key in (RATE, DECAY, B2) if setting(config, key).origin not in ("user", "stored")]
    stored = basis(config).stored
    if stored.get("optimizer") == "muon":
        for key in keys:
            choose(config, key, stored[key], "stored")
        if not is_island and _has_other_algorithm(config):
            _adapt_to_algorithm(config, task)
    elif keys and task.roles is not None:
        # Islands have different amounts of data, so they agree on the run's length only if `config.steps` is set.
        has_length = config.steps is not None or not (is_island or task.train_data is None)
        num_steps = count_steps(config, task.train_data) if has_length else None
        defaults = _compute_defaults(
            config, task, RATE in keys, num_steps, 1 if is_island else _count_gossip_workers(config)
        )
        for key in keys:
            choose(config, key, defaults[key])
        processes.say(f"recipe: {', '.join(f'{key}={config[key]:g}' for key in keys)}, for Muon on this model")
    if RATE not in keys and not (stored or is_island or config.link):
        _note_low_rate(config, task)
    return config


def automatic_muon_keys(config: ConfigDict) -> list[str]:
    """Return Muon's automatically chosen keys, which may change on a resume without --allow_config_change."""
    if config.optimizer != "muon" or basis(config).stored.get("optimizer") != "muon":
        return []
    return [key for key in (RATE, DECAY) if key not in given_values(config)]


def _count_gossip_workers(config: ConfigDict) -> int:
    """Return the number of workers if they gossip in every step, and 1 otherwise."""
    return config.num_workers if gossips_at_every_step(config, config.num_workers) else 1


def _note_low_rate(config: ConfigDict, task: Task) -> None:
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


def _has_other_algorithm(config: ConfigDict) -> bool:
    """Return whether the run resumes with another built-in algorithm than it began with."""
    stored = basis(config).stored
    is_left_to_link = config.link is not None and not is_given(config, "algorithm")
    are_ours = config.algorithm in ALGORITHMS and stored["algorithm"] in ALGORITHMS
    return are_ours and config.algorithm != stored["algorithm"] and not is_left_to_link


def _adapt_to_algorithm(config: ConfigDict, task: Task) -> None:
    """Recompute Muon's default learning rate if a resumed run switches to or from gossip.

    Any other learning rate is kept, with a warning.
    """
    stored = basis(config).stored
    old_workers = _count_gossip_workers(config_of(dict(stored)))
    new_workers = _count_gossip_workers(config)
    if (old_workers > 1) == (new_workers > 1) or config[RATE] != stored[RATE]:
        return
    num_steps = count_steps(config, task.train_data)
    old = _compute_defaults(config, task, True, num_steps, old_workers)
    new = _compute_defaults(config, task, True, num_steps, new_workers)
    if old[RATE] == new[RATE]:
        return
    keys = automatic_muon_keys(config)
    if RATE in keys and stored[RATE] == old[RATE]:
        for key in keys:
            choose(config, key, new[key])
    else:
        processes.say(
            f"WARNING: Muon keeps the learning rate {stored[RATE]:g}, though its default for {config.algorithm} is "
            f"{new[RATE] / old[RATE]:.2g} times that for {stored['algorithm']}. To change it, pass "
            f"--lr, and add {RATE} to --allow_config_change."
        )


def _compute_defaults(
    config: ConfigDict, task: Task, is_rate_open: bool, num_steps: int | None, gossip_workers: int
) -> dict[str, float]:
    """Compute Muon's default learning rate, weight decay and b2 for the task.

    Pretrained weights keep the values that their config has for AdamW, whose steps are as long as Muon's.
    """
    values = {RATE: config[RATE], DECAY: as_given(config).adamw.weight_decay, B2: 0.99}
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
