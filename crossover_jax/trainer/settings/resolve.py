"""Applies all rules that choose settings, in their order. Start at `settle`.

A rule is a function that chooses values which the user has not set. The rules run in three stages, by what they need:
only the config, then the devices, and then the data and the model.

Beyond the first stage, all processes must call these functions, outside of any `processes.agreement` block. They raise
`ValueError` for settings that do not fit together.
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import jax
from ml_collections import ConfigDict

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import as_given, is_open, recording_reads
from crossover_jax.trainer.configs.values import require_json
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.files.trust import require_trusted_code
from crossover_jax.trainer.hardware.cluster import Cluster, survey
from crossover_jax.trainer.models.language.target import planning
from crossover_jax.trainer.planning import admission
from crossover_jax.trainer.settings import (
    checks,
    defaults,
    diloco,
    effects,
    fitting,
    gossip,
    layout,
    link,
    muon,
    optimizer,
)
from crossover_jax.trainer.settings.devices import usable_devices
from crossover_jax.trainer.settings.pinning import pin_stored_settings
from crossover_jax.trainer.settings.pretrained import protect_pretrained_layers
from crossover_jax.trainer.settings.revisions import pin_revisions
from crossover_jax.trainer.settings.stored import NEW_RUN, StoredSettings
from crossover_jax.trainer.task import Task

Devices = Sequence[jax.Device]
ChooseSizes = Callable[[ConfigDict], ConfigDict]  # returns the config with workers, batches and sharding


class FinalSettings(NamedTuple):
    """The final config, with the task and the step-time monitor that were built while resolving it."""

    config: ConfigDict
    task: Task
    slow_steps: SlowStepWatch | None = None  # checks the step time that --link has predicted


def settle(
    config: ConfigDict,
    cluster: Cluster,
    devices: Devices | None,
    recorded: StoredSettings = NEW_RUN,
    *,
    local_batch_size: int | None = None,
) -> FinalSettings:
    """Choose every setting that the user has left open, on a copy of `config`.

    From lowest to highest precedence, a value comes from its key's default, the preset, a rule, the `recorded` run
    that is resumed, the user's file, and the user's flags. Without `devices` the run is only planned: no weights are
    read, no step is timed, and too little memory is no error.
    """
    choose_sizes = partial(layout.choose_sizes, cluster=cluster, recorded=recorded, local_batch_size=local_batch_size)
    config = as_given(config)  # defaults, preset, file and flags, without earlier choices
    apply_config_rules(config, recorded)
    with processes.agreement():
        require_trusted_code(config)
    config = apply_device_rules(config, choose_sizes, recorded, cluster)
    if devices is not None:
        effects.announce_run(config, cluster)
        admission.check_before_reading(config, cluster, devices)
    with planning(cluster.target) if devices is None else contextlib.nullcontext():
        return apply_task_rules(config, cluster, devices, recorded)


def apply_config_rules(config: ConfigDict, recorded: StoredSettings = NEW_RUN) -> None:
    """Apply stage 1 in place: the rules that need neither devices nor a task. `load_config` shows their results."""
    for key, value in checks.flat_settings(config).items():
        require_json(key, value)
    pin_stored_settings(config, recorded)  # first, since the other rules leave stored values alone
    defaults.prefer_given_test_split(config, recorded)
    defaults.keep_pins_of_repeated_run(config)
    defaults.prefer_given_epochs(config)
    defaults.reset_keys_of_other_dataset(config)
    defaults.locate_tfds_dataset(config)
    defaults.choose_augmentation(config)
    defaults.drop_options_of_other_model(config, recorded)
    if not is_open(config, "optimizer"):
        optimizer.share_hyperparameters(config, recorded)
    checks.drop_unread(config)
    defaults.choose_lora_learning_rate(config)


def apply_device_rules(
    config: ConfigDict, choose_sizes: ChooseSizes, recorded: StoredSettings, cluster: Cluster | None = None
) -> ConfigDict:
    """Apply stage 2: the rules that need the devices, the other processes or the Hub.

    Without a `cluster`, the algorithm stays that of a run in one process.
    """
    checks.check_values(config)
    effects.warn_of_unknown_changes(config, recorded.may_change)
    pin_revisions(config)
    defaults.pin_date(config)
    defaults.choose_checkpoint_interval(config)
    diloco.choose_streaming(config)
    diloco.check_error_decay(config, recorded)
    protect_pretrained_layers(config)
    choose_sizes = partial(optimizer.choose_optimizer_and_sizes, choose_sizes=choose_sizes, recorded=recorded)
    config = (
        choose_sizes(config)
        if cluster is None
        else gossip.choose_gossip_and_sizes(config, choose_sizes, cluster, recorded)
    )
    defaults.choose_peers(config, recorded)
    if cluster is not None:
        defaults.avoid_all_pairs_on_tpus(config, cluster.target.platform)
    checks.check_settings(config)
    return config


def apply_task_rules(
    config: ConfigDict, cluster: Cluster, devices: Devices | None, recorded: StoredSettings = NEW_RUN
) -> FinalSettings:
    """Apply stage 3: the rules that need the data or the model."""
    with processes.busy_with("reading the data"), processes.agreement():
        if cluster.is_island:
            config = diloco.choose_island_outer_steps(config)
        config = fitting.fit_to_sites(config, cluster)
        config = fitting.fit_to_text(config, cluster)
        config = layout.choose_remat(config, cluster, recorded)
    if devices is not None:
        admission.check_before_download(config, cluster, devices)
    with processes.busy_with("reading the data and the model"), processes.agreement() as fields:
        with_data = devices is not None or not tasks.get_task_kind(config).has_named_data
        with recording_reads() as read_keys:
            task = tasks.make_task(config, with_data=with_data)
        effects.check_unread(config, task, read_keys)
        if with_data:
            config = fitting.fit_to_examples(config, len(task.train_data), cluster, read_keys)
        config = muon.with_muon_defaults(config, task, is_island=cluster.is_island, target=cluster.target)
        config = layout.choose_sharding(config, task, cluster)
        defaults.choose_rate_of_own_step_size(config, task)
        config = optimizer.drop_unused_optimizer(config, task)
        if devices is not None:
            fields |= tasks.device_choices(task)
    config = gossip.confirm_gossip(config, task, cluster)
    config = gossip.choose_mean_rank(config, task) if config.link is None or devices is None else config
    if devices is None:
        return FinalSettings(config, task)
    with processes.agreement():
        admission.check_state_fits(config, task, cluster)
    processes.say(f"layout: {layout.describe_layout(config, cluster)}")
    if config.link is None:
        return FinalSettings(config, task)
    with processes.busy_with("choosing the exchange for the link"):
        obstacle = partial(gossip.find_obstacle, task=task, cluster=cluster)
        config, slow_steps = link.choose_exchange(config, task, place_workers(config, devices), recorded, obstacle)
    defaults.avoid_all_pairs_on_tpus(config, cluster.target.platform)
    return FinalSettings(gossip.choose_mean_rank(config, task), task, slow_steps)


def with_config_rules(config: ConfigDict, recorded: StoredSettings = NEW_RUN) -> ConfigDict:
    """Return a copy of `config` after the rules that need neither devices nor a task."""
    config = as_given(config)
    apply_config_rules(config, recorded)
    return config


def resolve(config: ConfigDict, *, choose_sizes: ChooseSizes, recorded: StoredSettings = NEW_RUN) -> ConfigDict:
    """Return a copy of `config` after all rules that need no task."""
    return apply_device_rules(with_config_rules(config, recorded), choose_sizes, recorded)


def choose_devices(config: ConfigDict, devices: Devices, recorded: StoredSettings) -> tuple[Cluster, Devices]:
    """Return the cluster and the devices that the workers of a mesh can use."""
    with processes.agreement() as fields:
        devices = usable_devices(with_config_rules(config, recorded), devices, recorded)
        fields["devices that the workers fit"] = len(devices)
    return survey(devices), devices
