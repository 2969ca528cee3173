"""`train --dry_run`: makes the checks of a run's set-up, but compiles and writes nothing."""

import contextlib
import json
import os
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
from ml_collections import ConfigDict

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, data, processes, tasks
from crossover_jax.trainer.checkpoints.reading import require_leaves
from crossover_jax.trainer.checkpoints.resume import SAME, Resume, stored_shapes
from crossover_jax.trainer.configs.config import SIZES, basis, get_request, is_open, settings
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import (
    ALGORITHMS,
    DEFAULTS,
    KEYS,
    OPTIMIZERS,
    OPTION_GROUPS,
    Plan,
    keys_with,
    plain_key,
)
from crossover_jax.trainer.configs.section import Setting
from crossover_jax.trainer.core.program import abstract_batch, build_program, count_steps, place_workers
from crossover_jax.trainer.data.batches import require_multiple
from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.files.workdir import METRICS
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.spare_devices import own_devices
from crossover_jax.trainer.run import require_saving
from crossover_jax.trainer.settings.checks import as_json, is_left_to_task
from crossover_jax.trainer.settings.effects import collect_run_facts, warn_without_effect
from crossover_jax.trainer.settings.loading import SHIPPED, load_config, with_arguments
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import Devices
from crossover_jax.trainer.tasks import get_task_kind
from crossover_jax.trainer.train import check_job, require_no_orphaned_rows, settle_config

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
    request = make_request(with_arguments(config))
    root = None if workdir is None else run_path("workdir", workdir)
    if root is not None:
        _check_folder(request, root)
    settle = partial(settle_config, request, root, devices or own_devices(), resume)
    with contextlib.redirect_stdout(sys.stderr):
        try:
            settled = settle()
        except data.DataMissing as error:
            if not get_task_kind(request).has_named_data or jax.process_count() > 1:
                raise
            settled = settle(with_data=False)
            plan, task = settled.config, settled.task
            processes.say(
                "note: not checked without the data: its splits, the number of steps, the memory, and "
                f"what --link would choose. {error}"
            )
            workers = place_workers(plan, settled.devices)
            require_multiple("batch_size", plan.batch_size, "num_workers", plan.num_workers)
            program = build_program(plan, task, workers, count_steps(plan, range(plan.batch_size)))
            warn_without_effect(plan, collect_run_facts(plan, task, program.shapes.params))
        else:
            plan, task = settled.config, settled.task
            workers = place_workers(plan, settled.devices)
            program = check_job(plan, task, workers).program
        with processes.busy_with("tracing the training step"), processes.agreement():
            state = cj.abstract_copies(program.shapes, workers, specs=program.specs)
            batch = abstract_batch(plan, task.train_data, workers)
            program.step.trace(state, batch, program.place_step(0), program.frozen)
            if settled.record is not None and settled.record.has_state:
                require_leaves(settled.record, stored_shapes(settled.record, plan, program, workers))
    return format_settings(plan, collect_run_facts(plan, task, program.shapes.params))


def _check_folder(config: Plan, root: RunPath) -> None:
    """Raise `ValueError` if the files in `root` rule out a run of this config."""
    with processes.agreement():
        if checkpoints.steps(root):
            require_saving(config, root)
        else:
            require_no_orphaned_rows(cache.ensure_local("workdir", root, [METRICS]), root)


def format_settings(config: Plan, facts: Mapping[str, Any]) -> str:
    """Format a config as YAML, with each value's origin in a comment.

    A key is left out if it has no effect in this run and the base config or a rule would give it the same value again.
    A value that the trainer may choose is only a comment, because other devices may call for another.
    """
    base = _choose_base(config)
    base_values = DEFAULTS if base == "default" else as_json(load_config(base))
    values = as_json(config)
    given = get_request(config)
    given_json = as_json(given)
    # The file keeps the exchange that --link has chosen, with all that it rests on, since timings vary between runs.
    pins_link = config.link is not None and config.num_workers > 1 and not basis(config).stored
    lines = [f"base: {json.dumps(base, ensure_ascii=False)}"]
    for key, entry in config.entries.items():
        is_unread = key in KEYS and KEYS[key].unmet_readers(values | dict(facts))
        sources = key, plain_key(key, config.optimizer)  # a variant takes the settings of the plain optimizer
        is_implied = entry.origin == "chosen" or values.get(key) in map(base_values.get, sources)
        is_unset_for_task = is_left_to_task(config, key) and entry.origin in ("default", "preset")
        if entry.value is ABSENT or (is_implied and (is_unread or is_unset_for_task)):
            continue
        line = f"{key}: {json.dumps(values[key], ensure_ascii=False)}"
        comment = ORIGINS.get(entry.origin, entry.origin)
        adapts_to_data = key in ("dataset.held_out", "dataset.eval_split") and config.dataset.name == tasks.FILES
        if adapts_to_data and entry.origin != "user" and is_implied:
            line, comment = f"# {line}", f"{comment}; unless you set it, it adapts to the data"
        elif key == "link" and pins_link:
            line, comment = "link: null", f"{entry.value} has chosen the exchange in this file"
        elif _is_automatic(given, key, entry) and not (pins_link and not _depends_on_devices(key)):
            if all(given_json.get(source) == base_values.get(source) for source in sources):
                line = f"# {line}"
            elif given_json.get(key) is None:  # the base would otherwise set it
                line = f"{key}: null"
        lines.append(f"{line:<44}  # {comment}")
    return "\n".join(lines) + "\n"


def _is_automatic(given: Plan, key: str, entry: Setting) -> bool:
    """Return whether a rule has chosen a value, or might do so on other devices. Commits and the date stay pinned."""
    if entry.origin in ("user", "stored") or (key in KEYS and KEYS[key].follows not in ((), ("algorithm",))):
        return False
    is_of_update = key in KEYS and (KEYS[key].is_exchange or ("." in key and KEYS[key] in (*ALGORITHMS, *OPTIMIZERS)))
    return entry.origin == "chosen" or is_open(given, key) or key in (*SIZES, "optimizer") or is_of_update


def _depends_on_devices(key: str) -> bool:
    """Return whether a key says how one worker uses its devices."""
    return key in (*keys_with(is_layout=True), "model.options.remat") and key != "num_workers"


def _choose_base(config: Plan) -> str:
    """Choose the config that the printed YAML file names as its `base`.

    A YAML file can neither add keys nor remove a model's options, so the base must already have the right keys.
    """
    keys = {key for key, entry in config.entries.items() if entry.value is not ABSENT}
    python_file, preset = basis(config).python_file, basis(config).preset
    if python_file and any(key not in KEYS and not key.startswith(OPTION_GROUPS) for key in keys):
        return python_file
    # A run's origins.json may give any name, and that of a file would run it.
    return preset if preset in SHIPPED and settings(load_config(preset)).keys() <= keys else "default"
