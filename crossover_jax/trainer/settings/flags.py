"""Translates plain command-line flags, such as `--lr`, to config keys, such as `schedule.learning_rate`.

Overrides are `(name, value)` pairs. A name with leading dashes is a flag, and a name without them is a config key. The
key that a group flag sets, as for `--local_steps`, depends on the run's algorithm or optimizer.
"""

import json
import os
import sys
from collections.abc import Collection, Mapping
from typing import Any

from crossover_jax.commands.plain_flags import PLAIN_FLAGS
from crossover_jax.trainer import user_code
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.configs.keys import DEFAULTS, RECIPES, SHORT, key_in_effect
from crossover_jax.trainer.configs.values import expand_shorthand, typed
from crossover_jax.trainer.core.optimizers import OPTIMIZERS
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.files.workdir import ORIGINS
from crossover_jax.trainer.settings import loading
from crossover_jax.trainer.settings.checks import check_values, flat_settings
from crossover_jax.trainer.settings.loading import Overrides

DATASET_PRESETS = {"cifar10": "cifar10_resnet", "cifar100": "cifar10_resnet", "imagenet2012": "imagenet", "text": "lm"}
GROUP_FLAGS = [name for name, flag in PLAIN_FLAGS.items() if flag.group]
LATE_FLAGS = ["--dataset", *GROUP_FLAGS]  # what they mean depends on the other settings


def load_flags(source: str | None, overrides: Overrides, workdir: str | None = None) -> loading.LoadedConfig:
    """Load the config that `--config=SOURCE` names, and apply the command line's overrides. Raises `ValueError`."""
    source = source or choose_preset(dict(overrides), workdir)
    loaded = loading.load(source, translate_flags([pair for pair in overrides if pair[0] not in GROUP_FLAGS], {}))
    if group_flags := [pair for pair in overrides if pair[0] in GROUP_FLAGS]:  # they need the optimizer and algorithm
        values = flat_settings(loaded.config)
        if not all(find_key(name, values) for name, _ in group_flags):
            check_values(freeze(loaded.config))  # report a misspelt algorithm before the flag that it does not have
        keys = {find_key(name, values) for name, _ in group_flags}
        for key, value in translate_flags(overrides, values):
            if key in keys:
                loading.set_key(loaded.config, key, value)
    data = dict(overrides).get("--data", "")
    if data in (*RECIPES, *DATASET_PRESETS) and loaded.config.task is None and not os.path.exists(data):
        raise ValueError(f"--data must name your own files, got {data}, which is not there: write --dataset={data}.")
    return loaded


def choose_preset(overrides: Mapping[str, Any], workdir: str | None = None) -> str | None:
    """Return the shipped config that has the recipe of --dataset, or None if the other flags choose the config."""
    preset = None if overrides.keys() & {"--task", "task"} else DATASET_PRESETS.get(overrides.get("--dataset", ""))
    if preset is None or workdir is None:
        return preset
    try:
        stored_preset = json.loads((run_path("workdir", workdir) / ORIGINS).read_text())["preset"]
    except Exception:  # a new run, or a fault of any storage client, which is reported when the run is opened
        return preset
    # A run that was started with --config.dataset.name has the default preset, and keeps it when it resumes.
    return None if stored_preset == loading.DEFAULT_CONFIG.stem else preset


def translate_flags(overrides: Overrides, values: Mapping[str, Any] | None = None) -> Overrides:
    """Replace plain flags by config keys, and refuse two spellings of a key that disagree.

    `values` hold the run's optimizer and algorithm. Without them, the `LATE_FLAGS` stay as they are.
    """
    translated = []
    # Maps key -> flag name -> (flag as typed, value). If a flag is repeated, its last value counts.
    spellings: dict[str, dict[str, tuple[str, Any]]] = {}
    for name, value in overrides:
        for key, key_value in _translate_flag(name, value, values):
            translated.append((key, key_value))
            written = f"{name}={value}" if name in PLAIN_FLAGS else f"--config.{name}={value}"
            spellings.setdefault(key_in_effect(key, (values or {}).get("optimizer", "")), {})[name] = written, key_value
    for key, by_name in spellings.items():
        if len(by_name) > 1 and len({repr(typed(key, value)) for _, value in by_name.values()}) > 1:
            conflict = f"{' and '.join(written for written, _ in by_name.values())} disagree about `{key}`"
            if any(name in PLAIN_FLAGS and name[2:] not in SHORT for name in by_name):
                raise ValueError(f"{conflict}: leave one out.")
            # Only warn: the launch files rely on the last of these spellings winning.
            if "--data" not in by_name:
                print(f"WARNING: {conflict}: the last one counts.", file=sys.stderr)
    return translated


def _translate_flag(name: str, value: Any, values: Mapping[str, Any] | None) -> Overrides:
    """Return the config keys and values that one flag sets."""
    if name not in PLAIN_FLAGS or (values is None and name in LATE_FLAGS):
        return [(name, value)]
    if name[2:] in SHORT:
        return expand_shorthand(name[2:], value)
    values = values or {}
    key = find_key(name, values)
    if key is None:
        group = PLAIN_FLAGS[name].group
        options = [f"--config.{key}" for key in DEFAULTS if key.startswith(f"{values[group]}.")]
        raise ValueError(
            f"{name} must be left out with --{group}={values[group]}, which has {', '.join(options) or 'no options'}."
        )
    return [(key, value)]


def find_key(name: str, values: Mapping[str, Any]) -> str | None:
    """Return the config key that a flag sets, or None if the run's optimizer or algorithm has no such option.

    >>> [find_key("--local_steps", {"algorithm": name}) for name in ("crossover", "diloco", "sgp")]
    ['crossover.local_steps', 'diloco.every', None]
    """
    flag = PLAIN_FLAGS.get(name)
    if flag is None or not flag.group:
        return name if flag is None else flag.keys[0]
    choice = values[flag.group]
    if user_code.is_user_code(choice) or (flag.group == "optimizer" and choice not in OPTIMIZERS):
        return f"{flag.group}_options.{flag.keys[0]}"
    return next((f"{choice}.{key}" for key in flag.keys if f"{choice}.{key}" in DEFAULTS), None)


def list_config_keys(source: str | None) -> Collection[str]:
    """Return all keys of a config. A user's Python file may add its own, such as `lr` or `my-key`."""
    try:
        return DEFAULTS if source in (None, *loading.SHIPPED) else flat_settings(loading.load(source, []).config)
    except ValueError:  # the file may load only with its flags; if not, the real load reports the error
        return DEFAULTS


def normalize_key(key: str, source: str | None) -> str:
    """Replace the hyphens of a key by underscores, unless the user's config file spells it so."""
    return key if "-" not in key or key in list_config_keys(source) else key.replace("-", "_")
