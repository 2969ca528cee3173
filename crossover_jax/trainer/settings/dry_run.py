"""Describes the settings that a run would use, as a config file that gives the same run."""

import json
from collections.abc import Mapping

from ml_collections import ConfigDict

from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.config import basis, settings
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, OPTION_GROUPS
from crossover_jax.trainer.settings.checks import as_json, is_left_to_task
from crossover_jax.trainer.settings.loading import load_config

ORIGINS = {"user": "yours", "chosen": "chosen automatically", "stored": "of the stored run"}


def format_settings(config: ConfigDict, facts: Mapping[str, bool]) -> str:
    """Format a config as YAML, with each value's origin in a comment.

    A key is left out if it has no effect in this run and the base config or a rule would give it the same value again.
    """
    base = _choose_base(config)
    base_values = DEFAULTS if base == "default" else as_json(load_config(base))
    values = as_json(config)
    lines = [f"base: {json.dumps(base, ensure_ascii=False)}"]
    for key, entry in settings(config).items():
        is_unread = key in KEYS and KEYS[key].unmet_readers(values | dict(facts))
        is_implied = entry.origin == "chosen" or values.get(key) == base_values.get(key)
        is_unset_for_task = is_left_to_task(config, key) and entry.origin in ("default", "preset")
        if entry.value is ABSENT or (is_implied and (is_unread or is_unset_for_task)):
            continue
        line = f"{key}: {json.dumps(values[key], ensure_ascii=False)}"
        comment = ORIGINS.get(entry.origin, entry.origin)
        adapts_to_data = key in ("dataset.held_out", "dataset.eval_split") and config.dataset.name == tasks.FILES
        if adapts_to_data and entry.origin != "user" and is_implied:
            line, comment = f"# {line}", f"{comment}; unless you set it, it adapts to the data"
        elif key == "link" and entry.value and not basis(config).stored:  # pin the choice: timings vary between runs
            line, comment = "link: null", f"{entry.value} has chosen the exchange in this file"
        lines.append(f"{line:<44}  # {comment}")
    return "\n".join(lines) + "\n"


def _choose_base(config: ConfigDict) -> str:
    """Choose the config that the printed YAML file names as its `base`.

    A YAML file can neither add keys nor remove a model's options, so the base must already have the right keys.
    """
    keys = settings(config).keys()
    python_file, preset = basis(config).python_file, basis(config).preset
    if python_file and any(key not in KEYS and not key.startswith(OPTION_GROUPS) for key in keys):
        return python_file
    return preset if preset and settings(load_config(preset)).keys() <= keys else "default"
