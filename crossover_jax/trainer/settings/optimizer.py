"""Chooses the optimizer variant that suits the algorithm, and shares hyperparameters between variants.

Variants, or forms, make up a family: `adamw`, `gossip_adamw` and `oracle_adamw`, or `lars` and `gossip_lars`.
`recorded` holds the settings of the run being resumed.

Under gossip, plain AdamW normalizes by a second moment that includes the noise of one worker's small batch, so at
AllReduce's learning rate its steps are too small.
"""

from collections.abc import Callable

from ml_collections import ConfigDict

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import (
    basis,
    choose,
    given_values,
    is_given,
    is_open,
    setting,
    undo,
    with_values,
)
from crossover_jax.trainer.configs.keys import ADAMS, DEFAULTS, FAMILIES, OPTIMIZERS, key_in_effect, optimizer_family
from crossover_jax.trainer.configs.refusals import refuse_new_run
from crossover_jax.trainer.core.algorithms import ALGORITHMS, algorithm_definition, algorithm_keys
from crossover_jax.trainer.core.optimizer_use import check_optimizer_use
from crossover_jax.trainer.core.optimizers import NO_OPTIMIZER, optimizer_definition, optimizer_for_allreduce
from crossover_jax.trainer.settings.checks import drop_unread
from crossover_jax.trainer.settings.stored import (
    StoredSettings,
    has_muon_from_link,
    has_other_algorithm,
    is_given_as_before,
)
from crossover_jax.trainer.task import Task

SHARED_KEYS = [f"{name}.{key}" for forms, keys in FAMILIES.items() for name in forms for key in keys]


def gossips_at_every_step(config: ConfigDict, num_workers: int) -> bool:
    """Return whether workers step with their own gradients and gossip in every step."""
    return (
        num_workers > 1
        and config.algorithm in ALGORITHMS
        and algorithm_definition(config).gossips(algorithm_keys(config))
    )


def choose_optimizer_and_sizes(
    config: ConfigDict, choose_sizes: Callable[[ConfigDict], ConfigDict], recorded: StoredSettings
) -> ConfigDict:
    """Choose optimizer and sizes together, since several workers may take an optimizer whose state is larger."""
    plain = choose_sizes(with_optimizer(config, 1, recorded))
    suited = with_optimizer(config, plain.num_workers, recorded)
    if suited.optimizer == plain.optimizer:
        return plain
    sized = choose_sizes(suited)
    return sized if sized.num_workers > 1 else with_optimizer(sized, 1, recorded)  # the larger state left one worker


def with_optimizer(config: ConfigDict, num_workers: int, recorded: StoredSettings) -> ConfigDict:
    """Return a copy of `config` with the optimizer variant that suits its algorithm, and that variant's settings."""
    config = config.copy_and_resolve_references()
    # What was chosen for another algorithm, as before --link has chosen one, no longer holds.
    undo(config, ["optimizer", *SHARED_KEYS])
    _choose_variant(config, num_workers, recorded)
    share_hyperparameters(config, recorded)
    drop_unread(config)
    return config


def _choose_variant(config: ConfigDict, num_workers: int, recorded: StoredSettings) -> None:
    """Choose the stored run's optimizer, or else `gossip_adamw` for gossip and a plain variant for AllReduce."""
    is_unset = is_open(config, "optimizer")
    may_choose = is_unset or config.optimizer == "adamw"
    is_stored_form = is_unset or recorded.values.get("optimizer") in ("adamw", "gossip_adamw")
    needs_new_form = has_other_algorithm(config, recorded) and recorded.values["optimizer"] in ADAMS
    keeps_stored = may_choose and is_stored_form and recorded.has("optimizer") and not needs_new_form
    if keeps_stored or has_muon_from_link(config, recorded):
        choose(config, "optimizer", recorded.values["optimizer"], "stored")
    elif may_choose and config.optimizer in ADAMS:
        is_gossip = gossips_at_every_step(config, num_workers) and not config.adamw.plain
        choose(config, "optimizer", (is_gossip and optimizer_definition(config).with_gossip) or config["optimizer"])
    # AllReduce cannot use a gossip variant. Replace it if the algorithm was set with higher precedence.
    is_outranked = setting(config, "optimizer").rank < setting(config, "algorithm").rank
    if config.algorithm == "allreduce" and is_outranked and optimizer_definition(config).with_allreduce:
        choose(config, "optimizer", optimizer_for_allreduce(config["optimizer"]))


def share_hyperparameters(config: ConfigDict, recorded: StoredSettings) -> None:
    """Carry hyperparameters such as `adamw.b2` over to the variant of the optimizer that runs."""
    name = config["optimizer"]
    forms = optimizer_family(name)
    for key in FAMILIES.get(forms, ()):
        target = f"{name}.{key}"
        others = [f"{other}.{key}" for other in forms if other != name]
        source = max([target, *others], key=lambda each: setting(config, each).rank)
        if setting(config, source).origin == "default":  # the variants' defaults differ, and the plain one's wins
            source = f"{forms[0]}.{key}"
        if _keeps_hyperparameter(config, source, target, recorded):
            choose(config, target, recorded.values[f"{recorded.values['optimizer']}.{key}"], "stored")
        elif source != target:
            choose(config, target, config[source], setting(config, source).origin)
        for other in others:
            choose(config, other, DEFAULTS[other])


def _keeps_hyperparameter(config: ConfigDict, source: str, target: str, recorded: StoredSettings) -> bool:
    """Return whether a resumed run keeps its value of `target`, since the user has not changed `source`."""
    was = recorded.values.get("optimizer", "")
    if was not in optimizer_family(config["optimizer"]) or not recorded.has(key_in_effect(target, was)):
        return False
    is_unset = not is_given(config, source) and source not in (recorded.given or {})
    return recorded.has(source) and (
        is_unset or is_open(config, source) or is_given_as_before(config, source, recorded)
    )


def drop_unused_optimizer(config: ConfigDict, task: Task) -> ConfigDict:
    """Return the config without an optimizer if the user's algorithm never calls the one that it is given."""
    if check_optimizer_use(config, task) or config.optimizer == NO_OPTIMIZER:
        return config
    groups = ("optimizer", "schedule.", "clip_norm", *(f"{name}." for name in optimizer_family(config.optimizer)))
    cause = f"the algorithm {config.algorithm} does not use the optimizer that it is given"
    if unused := [key for key in given_values(config) if key.startswith(groups)]:
        remedy = "build it on that argument, or pass --optimizer=none if it should bring its own"
        refuse_new_run(config, ["algorithm"], f"{cause}, so {', '.join(unused)} would have no effect: {remedy}.")
    else:
        processes.say(f"note: {cause}")
    if basis(config).stored.get("optimizer", NO_OPTIMIZER) != NO_OPTIMIZER:  # a resumed run keeps its setting
        return config
    defaults = {key.name: key.default_value for key in OPTIMIZERS if key.name in DEFAULTS}
    return with_values(config, defaults | {"optimizer": NO_OPTIMIZER})
