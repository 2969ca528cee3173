"""Chooses an island's settings: some are copied from the run that it joins, and others are fitted to its own data.

An island is a separately launched participant of a run, and a site is the data that one or more islands train on.

`config.fitted` lists the keys whose values are derived from the data. An island compiles before it meets the others, so
it fits its shapes to its own data. Epochs and warm-up must be equal on all islands, so the config keeps the preset's
values, and each island derives the real ones from the census, the shared count of all sites' examples.
"""

from collections.abc import Collection
from typing import Any

from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.islands.trainer.keys import NOTHING_FITTED, RUN_RECIPE, SITE_RECIPE
from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs.config import (
    get_request,
    given_values,
    is_given,
    is_open,
    with_settings,
    with_values,
)
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import (
    ADAMS,
    KEYS,
    NORM,
    RATE,
    Plan,
    key_in_effect,
)
from crossover_jax.trainer.configs.section import Setting
from crossover_jax.trainer.configs.values import typed
from crossover_jax.trainer.models.resnet import small_resnet
from crossover_jax.trainer.settings.checks import as_json, complete_recorded_values
from crossover_jax.trainer.user_code import CODE_KEYS

SGD_RATE = 0.03


def fitted_keys(config: Plan) -> list[str]:
    """Return the config keys that islands fit to their data."""
    return [] if config["fitted"] == NOTHING_FITTED else config["fitted"].split(",")


def with_fitted_keys(config: Plan) -> Plan:
    """Choose which keys islands fit to their data, and the normalization and optimizer for non-IID sites."""
    norm = tasks.get_task_kind(config).fixed_norm(config)
    if is_open(config, "fitted"):
        request = get_request(config)
        keys = [key for key in (*SITE_RECIPE, *RUN_RECIPE) if is_open(request, key) and config.steps is None]
        if norm is not None and config.num_workers > 1:
            keys.append(NORM)
        config = with_values(config, {"fitted": ",".join(keys) or NOTHING_FITTED})
    config = stop_fitting(config, [key for key in RUN_RECIPE if is_given(config, key)])  # as to extend a stored run
    if norm is None or NORM not in fitted_keys(config):
        return config
    processes.say(
        f"recipe: {NORM}={norm}, since BatchNorm fails where the data of sites differ; --config.{NORM}=batch suits "
        "sites with the same kind of data"
    )
    return _choose_sgd(with_values(config, {NORM: norm}))


def _choose_sgd(config: Plan) -> Plan:
    """Replace a preset's Adam by SGD for a small ResNet on sites with different data.

    Adam scales each site's gradient differently, so opposing gradients do not cancel as they would on the pooled data.
    """
    name = config.model.name
    is_small_resnet = getattr(models.MODELS.get(name), "func", None) is small_resnet  # `SGD_RATE` suits only these
    is_tuned = any(key.startswith(ADAMS) for key in given_values(config))
    if not is_small_resnet or is_tuned or not (is_open(config, "optimizer") and is_open(config, RATE)):
        return config
    processes.say(f"recipe: optimizer=sgd, {RATE}={SGD_RATE}, which suit sites with other classes")
    return with_values(config, {"optimizer": "sgd", RATE: SGD_RATE})


def stop_fitting(config: Plan, keys: Collection[str]) -> Plan:
    """Remove `keys` from those that islands fit to their data."""
    remaining = [key for key in fitted_keys(config) if key not in keys]
    return with_values(config, {"fitted": ",".join(remaining) or NOTHING_FITTED})


def adopt_run_settings(own: Plan, run_values: dict[str, Any]) -> Plan:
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
    adopted |= {
        key: ABSENT
        for key in local
        if key.startswith("model.options.") and key not in run_values and not _is_site_key(key, own)
    }
    for key in given_values(own).keys() & adopted.keys() & local.keys():
        if local[key] not in (None, run_values.get(key_in_effect(key, run_values["optimizer"]))):
            processes.say(f"WARNING: {format_flag(key)}={local[key]} has no effect: --join takes the run's value.")
    # Code that the user has named stays trusted.
    adopted = {key: value for key, value in adopted.items() if key not in CODE_KEYS or value != local[key]}
    entries = {**own.entries, **{key: Setting(typed(key, value), "stored") for key, value in adopted.items()}}
    return Plan(entries, entries, own.basis)


def _is_site_key(key: str, config: Plan) -> bool:
    """Return whether a joining island keeps its own value of `key`, as for data paths and device settings."""
    if config.task is not None and key.startswith("model.options."):  # a task's options may be local paths
        return True
    if config.dataset.name == tasks.FILES and key in ("dataset.train_split", "dataset.eval_split"):
        return True
    return key in KEYS and KEYS[key].scope in ("host", "site")


def pin_batch_size(config: Plan, batch_size: int) -> Plan:
    """Return a plan with this batch size, which counts as the user's so that no later rule changes it."""
    return with_settings(config, {"batch_size": Setting(batch_size)})
