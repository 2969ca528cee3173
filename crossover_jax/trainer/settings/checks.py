"""Converts configs to and from plain values, checks them, and lists what must be equal on all processes.

`check_settings` is the entry point of validation. A key is "unread" if it has no effect in this run, such as
`sgd.momentum` with AdamW. Recorded values are a config as a checkpoint stores it: a flat dict with dotted keys.
"""

import copy
import importlib.metadata
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from crossover_jax._jaxpr.reading import open_jaxpr
from crossover_jax.trainer import data, models, processes, tasks, user_code
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import (
    Config,
    get_request,
    given_values,
    is_given,
    put,
    setting,
    settings,
    with_values,
)
from crossover_jax.trainer.configs.declaration import ABSENT, Reader
from crossover_jax.trainer.configs.hints import require_known
from crossover_jax.trainer.configs.keys import ADDED_TASK_GROUPS, DECAYS, DEFAULTS, KEYS, Plan, keys_with
from crossover_jax.trainer.configs.section import Basis, Setting
from crossover_jax.trainer.core.algorithms import ALGORITHMS, check_user_algorithm
from crossover_jax.trainer.core.definitions import optax_optimizers
from crossover_jax.trainer.core.exchange_bytes import trace_update
from crossover_jax.trainer.core.graph_gossip import check_topology
from crossover_jax.trainer.core.optimizer_use import check_named_optimizer
from crossover_jax.trainer.core.optimizers import (
    NO_OPTIMIZER,
    OPTIMIZERS,
    check_foreign_optimizer,
    optimizer_definition,
)
from crossover_jax.trainer.data import search
from crossover_jax.trainer.files.trust import require_trusted_code
from crossover_jax.trainer.processes.spare_devices import own_devices

# Each of these keys selects which group of keys applies.
CHOICES = {"algorithm": ALGORITHMS, "optimizer": OPTIMIZERS, "schedule.decay": DECAYS}
PARTITION_KEYS = ("dataset.partition", "dataset.alpha")
# Prefixes of the keys that the trainer reads itself, even with a user's task.
TRAINER_KEY_PREFIXES = (
    *PARTITION_KEYS,
    "dataset.augment",
    "dataset.num_threads",
    "algorithm_options.",
    "optimizer_options.",
)


def flat_settings(config: Plan | ConfigDict | dict, prefix: str = "") -> dict[str, Any]:
    """Return a config's values by their dotted keys.

    >>> flat_settings({"seed": 0, "model": {"name": "mlp"}})
    {'seed': 0, 'model.name': 'mlp'}
    """
    if isinstance(config, Plan):
        config = {key: entry.value for key, entry in config.entries.items() if entry.value is not ABSENT}
    flat = {}
    for key, value in config.items():
        name = f"{prefix}{key}"
        nested = isinstance(value, ConfigDict | dict)
        flat |= flat_settings(value, f"{name}.") if nested else {name: value}
    return flat


def as_json(config: Plan | ConfigDict) -> dict[str, Any]:
    """Return a config's values by their dotted keys, as they are after a round trip through JSON.

    >>> as_json(ConfigDict({"model": {"options": {"hidden": (32,)}}}))
    {'model.options.hidden': [32]}
    """
    return json.loads(json.dumps(flat_settings(config)))


def complete_recorded_values(recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's config values, with defaults for the keys that were added later.

    >>> complete_recorded_values({"seed": 3})["seed"], complete_recorded_values({"seed": 3})["period"]
    (3, 1)
    """
    return {**DEFAULTS, **recorded}


def config_of(recorded: Mapping[str, Any]) -> Plan:
    """Build a plan from recorded values, with defaults for the keys that were added later.

    >>> config = config_of({"seed": 3, "model.options.hidden": [32]})
    >>> config.seed, config.model.options.hidden, config.num_workers
    (3, [32], 8)
    """
    entries = {key: Setting(value, "stored") for key, value in complete_recorded_values(recorded).items()}
    return Plan(entries, entries, Basis())


def with_all_keys(config: ConfigDict) -> ConfigDict:
    """Return a `Config` with the values of any `ConfigDict`, and defaults for the keys that it lacks.

    >>> config = default.get_config()
    >>> with_all_keys(config) is config, with_all_keys(ConfigDict({"seed": 3})).period
    (True, 1)
    """
    values = flat_settings(config)
    if isinstance(config, Config) and DEFAULTS.keys() <= values.keys():
        return config
    defaults, complete = default.get_config(), Config(copy.deepcopy(config)).unlock()
    _fill_defaults(complete, copy.deepcopy(defaults))
    for key, entry in settings(defaults).items():
        if key not in values:
            put(complete, key, entry)
    mark_defaults_as_unset(complete)
    return complete.lock() if config.is_locked else complete


def _fill_defaults(config: ConfigDict, defaults: ConfigDict, prefix: str = "") -> None:
    """Add the keys that `config` lacks, in place. Raises `ValueError` for a group where a value belongs."""
    for key, value in defaults.items(preserve_field_references=True):
        if key not in config:
            config[key] = value
        elif isinstance(value, ConfigDict):
            _fill_defaults(config[key], value, f"{prefix}{key}.")
        elif isinstance(config[key], ConfigDict):
            raise ValueError(
                f"`config.{prefix}{key}` must be a value such as {defaults[key]!r}, got a group: assign a value."
            )


def mark_defaults_as_unset(config: ConfigDict) -> None:
    """Mark default values as not set by the user, in a config that spells out every key.

    This applies to keys that only some runs read, which would otherwise be reported as having no effect.
    """
    for key, value in given_values(config).items():
        is_default = key in DEFAULTS and value == DEFAULTS[key]
        if is_default and KEYS[key].read_by and not key.startswith(f"{config.optimizer}."):
            put(config, key, Setting(value, "default"))


# Invalid settings


def check_settings(config: Plan) -> None:
    """Raise `ValueError` for the first setting that is invalid for any data and machine."""
    require_trusted_code(config)  # the user's algorithm and optimizer are first imported here
    check_values(config)
    if _is_builtin(config):
        _check_names(config)
    for key, (holds, requirement) in _joint_requirements(config).items():
        if not holds:
            raise ValueError(f"`config.{key}` must be {requirement}, got {config[key]!r}.")
    _refuse_unread(config)
    if _is_builtin(config):  # other tasks check their own options
        _check_options(config)
    check_user_algorithm(config)
    check_topology(config)
    check_named_optimizer(config)
    check_foreign_optimizer(config)


def check_values(config: Plan) -> None:
    """Raise `ValueError` for a value that its key cannot have."""
    for name, value in flat_settings(config).items():
        key = KEYS.get(name)
        if value is None and name in DEFAULTS and not KEYS[name].is_optional:
            raise ValueError(f"`config.{name}` must have a value, got None.")
        if key is None or key.accepts(value):
            continue
        assert key.check is not None
        if key.check.choices:
            require_known(f"config.{name}", value, key.check.choices)
        none = "None or " if key.is_optional and not key.is_size else ""
        raise ValueError(f"`config.{name}` must be {none}{key.check.requirement}, got {value!r}.")
    if not user_code.is_user_code(config.algorithm):
        require_known("config.algorithm", config.algorithm, [*ALGORITHMS, "FILE:FUNCTION"])
    if config.optimizer not in (*OPTIMIZERS, NO_OPTIMIZER) and not user_code.is_user_code(config.optimizer):
        require_known("config.optimizer", config.optimizer, [*OPTIMIZERS | optax_optimizers(), "FILE:FUNCTION"])


def unread_keys(config: Plan, facts: Mapping[str, Any] = {}) -> Iterator[tuple[str, Reader]]:
    """Yield each changed key that this run would ignore, with the condition under which it would be read."""
    run = flat_settings(config) | dict(facts)
    for key, default_value in DEFAULTS.items():
        is_read_by_task = (
            config.task is not None and key.startswith(("dataset.", *ADDED_TASK_GROUPS)) and key not in PARTITION_KEYS
        )
        if run[key] != default_value and not is_read_by_task:
            yield from ((key, reader) for reader in KEYS[key].unmet_readers(run) if reader.is_strict)


def drop_unread(config: Plan) -> Plan:
    """Reset to their defaults the keys that do not apply, such as a preset's `sgd.*` in a run with AdamW.

    A key that the user has set is reset only if --link or a setting of higher precedence made the switch. Otherwise it
    stays, and `check_settings` reports it.
    """
    is_by_link = config.link is not None and config.algorithm != get_request(config).algorithm
    dropped = {}
    for key, reader in unread_keys(config):
        is_outranked = setting(config, reader.cause).rank > setting(config, key).rank
        if not is_given(config, key) or is_outranked or (is_by_link and reader.cause == "algorithm"):
            dropped[key] = DEFAULTS[key]
    return with_values(config, dropped)


def _refuse_unread(config: Plan) -> None:
    """Raise `ValueError` for a changed key that this run would ignore."""
    for key, reader in unread_keys(config):
        start = f"`config.{key}` must stay {DEFAULTS[key]!r}"
        if reader.cause in CHOICES and "." in key:
            raise ValueError(
                f"{start} where `config.{reader.cause}` is {config[reader.cause]!r}, which does not read it, got "
                f"{config[key]!r}: leave it out, or pass --config.{reader.cause}={key.split('.')[-2]}."
            )
        raise ValueError(f"{start} here, got {config[key]!r}: only {reader.description} would read it.")


def is_left_to_task(config: Plan, key: str) -> bool:
    """Return whether only the user's task, and not the trainer, can read `key`."""
    if config.task is None or key.startswith(TRAINER_KEY_PREFIXES):
        return False
    return key.startswith(("dataset.", "model.", *ADDED_TASK_GROUPS, "label_smoothing")) or key not in KEYS


def _is_builtin(config: Plan) -> bool:
    """Return whether the run has a built-in model and a named data set, instead of --task or --data."""
    return config.task is None and config.dataset.name != tasks.FILES


def _check_names(config: Plan) -> None:
    """Raise `ValueError` for an unknown model or data set."""
    if "/" in config.model.name:
        raise ValueError(
            f"`--data` must be given with the model {config.model.name}, got none: name a folder of images, or files "
            "of text."
        )
    search.require_known(config.dataset.name, config.dataset.data_dir or "data")
    require_known("config.model.name", config.model.name, models.MODELS)


def _joint_requirements(config: Plan) -> dict[str, tuple[bool, str]]:
    """Return, for each key whose range depends on other keys, whether it is valid and what it must be."""
    schedule = config.schedule
    is_text = config.dataset.name == "text"
    other = optimizer_definition(config).with_allreduce
    return {
        "model.name": (
            (config.model.name == "decoder") == is_text or not _is_builtin(config),
            f"{'' if is_text else 'another than '}'decoder' for the data set {config.dataset.name!r}",
        ),
        "dataset.data_dir": (config.dataset.data_dir is not None or config.task is not None, "a path"),
        "epochs": (config.steps is not None or config.epochs > 0, "positive where `config.steps` is None"),
        "schedule.polynomial.tail": (schedule.polynomial.tail <= 1 - schedule.warmup, "from 0 to 1 minus the warm-up"),
        "optimizer": (
            config.algorithm != "allreduce" or other is None,
            f"another, such as {other!r}, with --config.algorithm=allreduce, whose optimizer sees the average gradient",
        ),
        "allreduce.overlap": (
            not config.allreduce.overlap or config.allreduce.wire != "int8",
            "False with --config.allreduce.wire=int8, which always blocks",
        ),
        "checkpoint.every": (
            config.checkpoint.every is not None or config.on_nan != "rollback",
            "a number with --config.on_nan=rollback",
        ),
    }


def _check_options(config: Plan) -> None:
    """Raise `ValueError` for options that the built-in model does not take."""
    options = models.list_model_options(config.model.name)
    if unknown := [name for name in config.model.options if name not in options]:
        raise ValueError(
            f"`config.model.options` must be among {', '.join(options)} for {config.model.name}, got "
            f"{', '.join(unknown)}; --config.model.options={{}} leaves all at their defaults."
        )


# What must be equal on all processes


def run_identity(config: Plan) -> dict[str, Any]:
    """Return the config values and versions that must be equal on all hosts of a run."""
    values = flat_settings(config)
    if config.task is not None:  # its arguments may say which host this is
        values["task"] = user_code.without_arguments(config.task)
    per_host_keys = keys_with(scope="host")
    return {f"config.{key}": value for key, value in values.items() if key not in per_host_keys} | versions()


def versions() -> dict[str, str]:
    """Return the versions of this code and of the numerical packages."""
    names = ("jax", "jaxlib", "flax", "optax", "numpy", "orbax-checkpoint")
    return {"code": processes.code_version(), **{name: importlib.metadata.version(name) for name in names}}


def device_counts() -> str:
    """Describe the number of devices of each process, and their platform.

    >>> device_counts()
    '64 cpu'
    """
    counts = [0] * jax.process_count()
    for device in own_devices():
        counts[device.process_index] += 1
    return f"{', '.join(map(str, counts))} {jax.devices()[0].platform}"


def fingerprint(config: Plan, program: Any, *datasets: data.Split) -> dict[str, Any]:
    """Return digests of a run's exchange and data, which can differ between machines with equal settings.

    Another version of numpy may draw other permutations from the same seed.
    """
    exchange, table = exchange_digests(program, config.num_workers)
    return {
        "pool and cut": exchange,
        "table": table,
        "data": ", ".join(dataset.digest for dataset in datasets),
    }


def exchange_digests(program: Any, num_workers: int) -> tuple[str, str]:
    """Return digests of the exchange's jaxpr and of its constant arrays."""
    traced = trace_update(program.algorithm, program.shapes.params, num_workers)
    text = re.sub(r"0x[0-9a-f]+", "", str(open_jaxpr(traced)))  # addresses of functions
    return processes.digest(text.encode()), processes.digest(*(np.asarray(x) for x in traced.consts))
