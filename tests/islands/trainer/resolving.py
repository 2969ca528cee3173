"""Resolves configs for made-up islands, without training."""

from benchmarks.which_gpu import config_of
from crossover_jax import trainer
from crossover_jax.islands.trainer.planning import layout
from crossover_jax.islands.trainer.planning.resolve import resolve
from crossover_jax.trainer.hardware.cluster import gpu_cluster
from crossover_jax.trainer.hardware.gpus import parse_topology
from crossover_jax.trainer.settings.checks import check_settings
from crossover_jax.trainer.settings.layout import planned_language_task
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_defaults, pin_inputs
from crossover_jax.trainer.settings.stored import NEW_RUN, StoredSettings, restore_plan


def settle(config, cluster, devices=None, recorded=NEW_RUN):
    """Return what `island` makes of a config on this cluster."""
    return resolve(restore_plan(make_request(config), recorded), cluster, devices)


def resolve_without_task(config, cluster, recorded=NEW_RUN):
    """Apply the rules that need no data."""
    config = pin_inputs(restore_plan(make_request(config), recorded))
    if not config.basis.is_unchanged:
        config = layout.choose_islands(choose_defaults(config), cluster)
        config = layout.choose_layout(config, cluster, layout.plan_language_task(config, cluster))
    check_settings(config)
    return config


def resolved(cluster, stored=None, **keys):
    """Return the plan of an island that fits nothing to its data."""
    return resolve_without_task(trainer.load_config(**keys), cluster, StoredSettings(stored or {}))


def unfitted(cluster, stored=None, **keys):
    """Return a plan as the recipe gets it."""
    config = restore_plan(make_request(trainer.load_config(**keys)), StoredSettings(stored or {}))
    return layout.choose_islands(choose_defaults(pin_inputs(config)), cluster)


def planned(case, folder, given=()):
    """Return the plan, the weightless task and the cluster of a case of `benchmarks.which_gpu`."""
    config, cluster = config_of(case, folder), gpu_cluster(parse_topology(case.topology))
    config.update_from_flattened_dict(dict(given))
    config = resolve_without_task(config, cluster)
    return config, planned_language_task(config, cluster), cluster
