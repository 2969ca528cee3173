"""Fits an island's sequence length and batch size to its own data. `fitted.py` says why epochs and warm-up wait."""

from collections.abc import Collection

from crossover_jax.islands.trainer.fitted import fitted_keys, stop_fitting, with_fitted_keys
from crossover_jax.islands.trainer.keys import RUN_RECIPE
from crossover_jax.islands.trainer.planning.layout import (
    best_layout,
    data_devices,
    fill_island_sizes,
    sketch,
    with_exchange,
)
from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import is_open, with_choices_of, with_values
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.processes.log import silence
from crossover_jax.trainer.settings import fitting
from crossover_jax.trainer.settings.layout import Layout, planned_language_task


def fit_to_sites(config: Plan) -> Plan:
    """Choose an island's normalization and optimizer for non-IID sites, and which keys follow its data."""
    return with_fitted_keys(config) if fitting.has_adaptive_preset(config) else config


def fit_to_text(config: Plan, cluster: Cluster) -> Plan:
    """Fit a language model's sequence length and batch size to this site's text, without weights."""
    if not _may_fit_sizes(config) or not tasks.get_task_kind(config).is_language_model:
        return config
    with silence():  # the real task prints the data report later, and raises any error
        task = planned_language_task(sketch(config, cluster), cluster)
        assert task is not None

        def find_layout(trial: Plan) -> Layout:
            return best_layout(with_exchange(trial, cluster), task, cluster)

        if _may_fit(config, "dataset.sequence"):
            # Islands with the same text must pack the same rows, whatever their devices, or they would be two sites.
            config = fitting.fit_sequence_length(config, task, cluster, config.num_workers, find_layout)
        text = fitting.measure_text(config, task, config.dataset.sequence)
    return config if text is None else _fit_batch(config, text.num_rows, cluster, ())


def fit_to_examples(config: Plan, num_examples: int, cluster: Cluster, fixed: Collection[str] = ()) -> Plan:
    """Fit the batch size to this site's examples. `fixed` are the keys that the task has read, and may rely on."""
    if _may_fit_sizes(config) and not tasks.get_task_kind(config).is_language_model:
        return _fit_batch(config, num_examples, cluster, fixed)
    return config


def _may_fit_sizes(config: Plan) -> bool:
    """Return whether sizes may be fitted. An island fits its own even when it joins a run that has begun."""
    return fitting.has_adaptive_preset(config) and config.steps is None and bool(fitted_keys(config))


def _may_fit(config: Plan, key: str) -> bool:
    return is_open(config, key) and key in fitted_keys(config)


def _fit_batch(config: Plan, num_examples: int, cluster: Cluster, fixed: Collection[str]) -> Plan:
    """Choose the batch size for `num_examples`, unless it is `fixed` or the user's."""
    if "batch_size" not in fixed and _may_fit(config, "batch_size"):
        usual = fill_island_sizes(config, num_devices=cluster.num_devices).batch_size
        batch_size = fitting.choose_batch_size(config, num_examples, usual, data_devices(config, cluster))
        config = with_values(config, {"batch_size": batch_size})
    config = with_choices_of(config, fill_island_sizes(config, num_devices=cluster.num_devices), ["batch_size"])
    if "round_up_steps" not in fixed and _may_fit(config, "round_up_steps"):
        config = with_values(config, {"round_up_steps": True})
    config = stop_fitting(config, [key for key in RUN_RECIPE if key in fixed and is_open(config, key)])
    if chosen := fitting.format_fitted_keys(config):
        processes.say(
            f"recipe: {chosen} for this site's {num_examples:,} {tasks.get_task_kind(config).example_unit}; "
            f"this island takes {config.batch_size // config.num_workers} per step"
        )
    return config
