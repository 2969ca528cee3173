"""`train --dry_run`: makes the checks of a run's set-up, but compiles and writes nothing."""

import contextlib
import json
import os
import sys
from collections.abc import Mapping
from functools import partial

import jax
from ml_collections import ConfigDict

from crossover_jax.trainer import data, processes, tasks
from crossover_jax.trainer.checkpoints.resume import SAME, Resume
from crossover_jax.trainer.configs.config import basis, settings
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, OPTION_GROUPS
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.spare_devices import own_devices
from crossover_jax.trainer.settings.checks import as_json, is_left_to_task
from crossover_jax.trainer.settings.effects import collect_run_facts, warn_without_effect
from crossover_jax.trainer.settings.loading import load_config, with_arguments
from crossover_jax.trainer.settings.resolve import Devices
from crossover_jax.trainer.tasks import get_task_kind
from crossover_jax.trainer.tasks.variables import first_variables
from crossover_jax.trainer.train import check_job, settle_config

ORIGINS = {"user": "yours", "chosen": "chosen automatically", "stored": "of the stored run"}


@changes.scope()
def describe_settings(
    config: ConfigDict,
    workdir: str | os.PathLike | None = None,
    *,
    devices: Devices | None = None,
    resume: Resume = SAME,
) -> str:
    """Return the settings that `train` would use as YAML, with the origin of each in a comment, or raise as it would.

    This reads the data and the model, and times a step for --link. `workdir` is only read. All processes must call
    this. Its messages go to the standard error.
    """
    prepare_gpus()
    config = with_arguments(config)
    root = None if workdir is None else run_path("workdir", workdir)
    settle = partial(settle_config, config, root, devices or own_devices(), resume)
    with contextlib.redirect_stdout(sys.stderr):
        try:
            settled = settle()
        except data.DataMissing as error:
            if not get_task_kind(config).has_named_data or jax.process_count() > 1:
                raise
            settled = settle(with_data=False)
            config, task = settled.config, settled.task
            processes.say(
                "note: not checked without the data: its splits, the number of steps, the batches, the memory, and "
                f"what --link would choose. {error}"
            )
            shapes = jax.eval_shape(partial(first_variables, task, 0))
            warn_without_effect(config, collect_run_facts(config, task, shapes.params, is_island=False))
        else:
            config, task = settled.config, settled.task
            shapes = check_job(config, task, place_workers(config, settled.devices)).program.shapes
    return format_settings(config, collect_run_facts(config, task, shapes.params, is_island=False))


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
