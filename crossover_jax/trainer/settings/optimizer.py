"""Chooses the form of AdamW that suits the algorithm, and gives an optimizer's forms the same hyperparameters.

Under gossip, plain AdamW divides by the noise of one worker's batch, so at AllReduce's rate its steps are too short.
"""

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import choose, is_open, setting, undo
from crossover_jax.trainer.configs.keys import ADAMS, DEFAULTS, FAMILIES, forms_of
from crossover_jax.trainer.core.algorithms import ALGORITHMS, algorithm_definition, own_keys
from crossover_jax.trainer.core.optimizers import optimizer_definition, optimizer_for_allreduce
from crossover_jax.trainer.settings.checks import drop_unread
from crossover_jax.trainer.settings.old_runs import keeps_hyperparameter
from crossover_jax.trainer.settings.stored import Recorded, has_muon_of_link, has_other_algorithm

FOR_MANY_WORKERS = ("crossover_overlap", "multi_gossip")


def gossips_at_every_step(config: ConfigDict, num_workers: int) -> bool:
    """Whether workers are known to step with their own gradients, and to average the results at once."""
    return num_workers > 1 and config.algorithm in ALGORITHMS and algorithm_definition(config).gossips(own_keys(config))


def choose_optimizer(config: ConfigDict, num_workers: int, recorded: Recorded) -> None:
    """Choose anew, for the config's present algorithm. An open AdamW takes the form that suits it."""
    shared_keys = [f"{name}.{key}" for forms, keys in FAMILIES.items() for name in forms for key in keys]
    undo(config, ["optimizer", *shared_keys])
    # A shipped config has tuned its AdamW for its own algorithm, or for AllReduce.
    is_other_crossover = config.algorithm == "crossover" and (config.crossover.ahead or config.link is not None)
    is_other = config.algorithm in FOR_MANY_WORKERS or is_other_crossover
    is_untuned = setting(config, "optimizer").origin == "preset" and is_other
    is_free = is_open(config, "optimizer") or (is_untuned and config.optimizer in ADAMS)
    needs_new_form = has_other_algorithm(config, recorded) and recorded.values["optimizer"] in ADAMS
    if (is_free and recorded.has("optimizer") and not needs_new_form) or has_muon_of_link(config, recorded):
        choose(config, "optimizer", recorded.values["optimizer"], "stored")
    elif is_free and config.optimizer in ADAMS:
        is_gossip = gossips_at_every_step(config, num_workers) and not config.adamw.nesterov
        choose(config, "optimizer", (is_gossip and optimizer_definition(config).with_gossip) or config["optimizer"])
    is_outranked = setting(config, "optimizer").rank < setting(config, "algorithm").rank
    if config.algorithm == "allreduce" and is_outranked and optimizer_definition(config).with_allreduce:
        choose(config, "optimizer", optimizer_for_allreduce(config["optimizer"]))
    share_hyperparameters(config, recorded)
    drop_unread(config)


def share_hyperparameters(config: ConfigDict, recorded: Recorded) -> None:
    """Move each hyperparameter to the group of the form that runs, from the group in which it has the highest rank."""
    name = config["optimizer"]
    forms = forms_of(name)
    for key in FAMILIES.get(forms, ()):
        target = f"{name}.{key}"
        others = [f"{other}.{key}" for other in forms if other != name]
        source = max([target, *others], key=lambda each: setting(config, each).rank)
        if setting(config, source).origin == "default":  # the forms declare different ones
            source = f"{forms[0]}.{key}"
        if keeps_hyperparameter(config, source, target, recorded):
            choose(config, target, recorded.values[f"{recorded.values['optimizer']}.{key}"], "stored")
        elif source != target:
            choose(config, target, config[source], setting(config, source).origin)
        for other in others:
            choose(config, other, DEFAULTS[other])
