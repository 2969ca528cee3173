"""Chooses an island's settings: some are copied from the run that it joins, and others are fitted to its own data.

An island is a separately launched participant of a run, and a site is the data that one or more islands train on.

`config.fitted` lists the keys whose values are derived from the data. An island compiles before it meets the others, so
it fits its shapes to its own data. Epochs and warm-up must be equal on all islands, so the config keeps the preset's
values, and each island derives the real ones from the census, the shared count of all sites' examples.
"""

from collections.abc import Collection
from typing import Any

from ml_collections import ConfigDict

from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs.config import (
    Setting,
    as_given,
    choose,
    given_values,
    is_given,
    is_open,
    put,
    setting,
    with_values,
)
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import ADAMS, KEYS, NORM, NOTHING_FITTED, RUN_RECIPE, SITE_RECIPE, key_in_effect
from crossover_jax.trainer.models.resnet import small_resnet
from crossover_jax.trainer.settings.checks import as_json, complete_recorded_values, drop_unread
from crossover_jax.trainer.user_code import CODE_KEYS

SGD_RATE = 0.03


def fitted_keys(config: ConfigDict) -> list[str]:
    """Return the config keys that islands fit to their data."""
    return [] if config.fitted == NOTHING_FITTED else config.fitted.split(",")


def with_fitted_keys(config: ConfigDict) -> ConfigDict:
    """Choose which keys islands fit to their data, and the normalization and optimizer for non-IID sites."""
    config = config.copy_and_resolve_references()
    norm = tasks.get_task_kind(config).fixed_norm(config)
    if is_open(config, "fitted"):
        given = as_given(config)
        keys = [key for key in (*SITE_RECIPE, *RUN_RECIPE) if is_open(given, key) and config.steps is None]
        if norm is not None and config.num_workers > 1:
            keys.append(NORM)
        choose(config, "fitted", ",".join(keys) or NOTHING_FITTED)
    stop_fitting(config, [key for key in RUN_RECIPE if is_given(config, key)])  # as when a stored run is extended
    if norm is not None and NORM in fitted_keys(config):
        put(config, NORM, Setting(norm, "chosen", replaced=Setting(ABSENT, "default")))
        processes.say(
            f"recipe: {NORM}={norm}, since BatchNorm fails where the data of sites differ; --config.{NORM}=batch "
            "suits sites with the same kind of data"
        )
        _choose_sgd(config)
    return config


def _choose_sgd(config: ConfigDict) -> None:
    """Replace an automatic Adam by SGD for a small ResNet on sites with different data.

    Adam scales each site's gradient differently, so opposing gradients do not cancel as they would on the pooled data.
    """
    name = config.model.name
    is_small_resnet = getattr(models.MODELS.get(name), "func", None) is small_resnet  # `SGD_RATE` suits only these
    is_tuned = any(key.startswith(ADAMS) for key in given_values(config))
    is_chosen = setting(config, "optimizer").origin == "chosen" and "optimizer" not in given_values(config)
    is_free = is_chosen and is_open(config, "schedule.learning_rate")
    if is_small_resnet and is_free and not is_tuned:
        choose(config, "optimizer", "sgd")
        choose(config, "schedule.learning_rate", SGD_RATE)
        drop_unread(config)
        processes.say(f"recipe: optimizer=sgd, schedule.learning_rate={SGD_RATE}, which suit sites with other classes")


def stop_fitting(config: ConfigDict, keys: Collection[str]) -> None:
    """Remove `keys` from those that islands fit to their data."""
    remaining = [key for key in fitted_keys(config) if key not in keys]
    choose(config, "fitted", ",".join(remaining) or NOTHING_FITTED)


def adopt_run_settings(own: ConfigDict, run_values: dict[str, Any]) -> ConfigDict:
    """Return an island's own config with the settings of the run that it joins by --join."""
    local = as_json(own)
    run_values = complete_recorded_values(run_values)
    site_keys = set(SITE_RECIPE).intersection(str(run_values["fitted"]).split(","))  # fitted to the peer's data
    adopted = {key: value for key, value in run_values.items() if not _is_site_key(key, own) and key not in site_keys}
    if run_values.get("model.name") != own.model.name:  # such as a local copy, which has no commits
        adopted.pop("model.revision", None)
    if changed := [f"{key}={value}" for key, value in adopted.items() if local.get(key) != value]:
        processes.say(f"the run's settings: {', '.join(changed)}")
    if not is_open(own, "batch_size") and adopted.get("batch_size", own.batch_size) != own.batch_size:
        processes.say("batch_size is that of the whole run; --local_batch_size sets this island's")
    config = as_given(own)
    adopted |= {
        key: ABSENT
        for key in local
        if key.startswith("model.options.") and key not in run_values and not _is_site_key(key, own)
    }
    for key in given_values(own).keys() & adopted.keys() & local.keys():
        if local[key] not in (None, run_values.get(key_in_effect(key, run_values["optimizer"]))):
            processes.say(f"WARNING: {format_flag(key)}={local[key]} has no effect: --join takes the run's value.")
    for key, value in adopted.items():
        if key.startswith("model.options."):
            put(config, key, Setting(ABSENT))  # remove it first, since the run's value may have another type
        if key not in CODE_KEYS or value != local[key]:  # code that the user has named stays trusted
            put(config, key, Setting(value, "stored"))
    return config


def _is_site_key(key: str, config: ConfigDict) -> bool:
    """Return whether a joining island keeps its own value of `key`, as for data paths and device settings."""
    if config.task is not None and key.startswith("model.options."):  # a task's options may be local paths
        return True
    if config.dataset.name == tasks.FILES and key in ("dataset.train_split", "dataset.eval_split"):
        return True
    return key in KEYS and KEYS[key].scope in ("host", "site")


def pin_batch_size(config: ConfigDict, batch_size: int) -> ConfigDict:
    """Return a copy with this batch size, which counts as the user's so that no later rule changes it."""
    config = with_values(config, {"batch_size": batch_size})
    put(config, "batch_size", setting(config, "batch_size")._replace(origin="user"))
    return config
