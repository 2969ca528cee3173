"""Refuses to resume a run whose code has been edited, and says what changed data or settings mean for it."""

import inspect
import math
import os
from collections.abc import Collection, Mapping
from typing import Any

from crossover_jax.trainer import processes, tasks, user_code
from crossover_jax.trainer.checkpoints.project import describe_project, list_paths
from crossover_jax.trainer.checkpoints.resume import RESIZE_KEYS, TRACED, Start
from crossover_jax.trainer.configs.config import with_basis
from crossover_jax.trainer.configs.keys import ALGORITHMS, Plan, keys_with
from crossover_jax.trainer.core.definitions import NO_OPTIMIZER
from crossover_jax.trainer.core.program import count_steps, order_seed
from crossover_jax.trainer.core.schedules import find_anchor
from crossover_jax.trainer.data.batches import count_unread, end_of_whole_epoch
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.quoting import for_shell
from crossover_jax.trainer.settings.checks import as_json, config_of, device_counts
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.fingerprint import (
    COMPUTED,
    Fingerprint,
    changed_fields,
    compute_fingerprint,
    describe_change,
    has_edited_modules,
)

LENGTH_KEYS = ("steps", "epochs")
DATA_FIELDS = ("train_data", "eval_data", "preprocess")
# These say how workers are placed and what they exchange. The model of a complete run holds for any of them.
WORKER_KEYS = (*RESIZE_KEYS, *keys_with(is_layout=True), "algorithm", *(key.name for key in ALGORITHMS))


def with_fingerprint(start: Start, config: Plan, task: Task, workdir: RunPath, allow: Collection[str]) -> Start:
    """Add the fingerprint of a user's task to `start`. All processes must call this.

    Raises `ValueError` if the task has changed since the checkpoint, unless the user's `allow` has "task".
    """
    if config.task is None:
        return start
    before = start.fingerprint
    rows = before["rows"] if before else max(1, config.batch_size // config.num_workers // config.micro_batches)
    now = compute_fingerprint(task, rows, augments=config.dataset.augment)
    if before is None:
        return start._replace(fingerprint=now)
    with processes.agreement():
        fields = changed_fields(before, now)
        if _may_trace_otherwise(start, now, config, task) and not _has_edited_files(start, now, config, workdir):
            fields = [field for field in fields if field not in COMPUTED]
        forbidden = [field for field in fields if not (field in DATA_FIELDS and "data" in allow)]
        if forbidden and start.shadowed_task:
            raise ValueError(
                f"`config.task` must be that of the run, {start.shadowed_task}, got another task from the file of that "
                f"name in {os.getcwd()}: resume in the run's own folder, or pass --allow_config_change=task."
            )
        if forbidden and "task" not in allow:
            raise ValueError(
                f"`workdir` must hold a run of this task, but {describe_change(config.task, forbidden, before, now)} "
                "Name another `workdir` to train it from the start, or pass --allow_config_change=task to go on from "
                "the checkpoint's weights. If you have edited nothing, seed what the task draws at random."
            )
    start = start._replace(fingerprint=now)
    if "best" in fields or "eval_data" in fields or "loss" in fields:  # old scores are not comparable
        start = start._replace(best=None, history=None)
    for key, has_changed in {"data": set(fields) & set(DATA_FIELDS), "task": forbidden}.items():
        if processes.any_process(bool(has_changed)) and key not in start.changed:
            start = start._replace(changed=[*start.changed, key])
    return start


def _may_trace_otherwise(start: Start, now: Fingerprint, config: Plan, task: Task) -> bool:
    """Whether versions, devices or the allowed changes of the config can give unchanged code another trace."""
    assert start.fingerprint is not None
    assert start.record is not None
    devices = start.record.provenance.get("devices of each process")
    if start.fingerprint["tracer"] != now["tracer"] or devices != device_counts():
        return True
    changed = set(start.changed) - {"task", "data"}
    if changed & {*RESIZE_KEYS, "master_weights", "dataset.augment"}:
        return True
    target = getattr(config.task, "target", None)  # None if the task is in a file
    takes_config = target is None or (callable(target) and bool(inspect.signature(target).parameters))
    return bool(changed) and (takes_config or task.language_model is not None)


def _has_edited_files(start: Start, now: Fingerprint, config: Plan, workdir: RunPath) -> bool:
    """Whether the task is another one by its name, its file, or a module of the user."""
    assert start.fingerprint is not None
    assert start.record is not None
    if "task" in start.changed or has_edited_modules(start.fingerprint, now):
        return True
    values, stored = as_json(config), start.record.project.digests
    path = list_paths(values).get("task")
    return path in stored and describe_project(values, workdir).digests.get(path, stored[path]) != stored[path]


def with_same_update(start: Start, config: Plan, provenance: Mapping[str, Any], allow: Collection[str]) -> Start:
    """Raise `ValueError` if the user's algorithm or optimizer has been edited, unless `allow` has its key."""
    keys = [key for key in ("algorithm", "optimizer") if user_code.is_user_code(config[key])]
    if start.record is None or not keys or start.changed:
        return start
    differences = {name for name, value in provenance.items() if start.record.provenance.get(name) != value}
    if not differences or not differences <= TRACED.keys():  # other versions or devices may trace it otherwise
        return start
    if not set(keys) & set(allow):
        raise ValueError(
            f"`workdir` must hold a run of this code, but {' or '.join(f'the {key} {config[key]}' for key in keys)} "
            f"computes another update than in its checkpoint: name another one, or pass "
            f"--allow_config_change={keys[0]}."
        )
    return start._replace(changed=keys)


def with_anchor(config: Plan, record: Record, task: Task, allow: Collection[str]) -> Plan:
    """Return the plan whose schedule goes on from the learning rate of this checkpoint. Raises `ValueError`."""
    if config.optimizer == NO_OPTIMIZER:
        return config
    before = with_basis(config_of(record.run_config), anchor=record.anchor)
    steps_before = record.num_steps or count_steps(before, task.train_data)
    num_steps = count_steps(config, task.train_data)
    anchor = find_anchor(before, steps_before, config, num_steps, step=record.step, allow=allow)
    return with_basis(config, anchor=anchor)


def require_no_unused_changes(start: Start, workdir: RunPath, kind: tasks.Kind, allow: Collection[str]) -> None:
    """Raise `ValueError` if the user has changed what a run trains, although it is already complete."""
    changed = [key for key in start.changed if key in allow or key in ("task", "data")]
    if unused := [key for key in changed if key not in (*LENGTH_KEYS, *WORKER_KEYS)]:
        weights = "MODEL's arrays as `Task.pretrained`" if kind.is_user_code else "--model=MODEL and --data"
        raise ValueError(
            f"this run is already complete, so nothing would be trained or evaluated with the new {', '.join(unused)}: "
            "name another `workdir`, or raise --steps and add steps to --allow_config_change. To begin a new run from "
            f"its weights, run `crossover-jax export {for_shell(workdir)} MODEL`, and train with {weights}."
        )


def warn_of_unread_examples(
    start: Start, *, num_steps: int, num_examples: int, batch_size: int, period: int, seed: int
) -> None:
    """Warn if a run that resumes with new data or a new seed will leave out some training examples.

    New data or a new seed give a new shuffle, and the run continues at its old position in the new order.
    """
    causes = [key for key in start.changed if key in ("data", "seed")]
    if not causes:
        return
    positions = range(start.step * batch_size, num_steps * batch_size)
    if num_unread := count_unread(positions, num_examples, order_seed(seed, start.rollbacks)):
        enough = period * math.ceil(end_of_whole_epoch(positions.start, num_examples) / batch_size / period)
        processes.say(
            f"WARNING: with the new {' and '.join(causes)}, the remaining {num_steps - start.step} steps leave out "
            f"{num_unread:,} of the {num_examples:,} training examples, whether they have been trained before or not. "
            f"--config.steps={enough} in place of any epochs, with "
            f"--allow_config_change={','.join(dict.fromkeys([*start.changed, *LENGTH_KEYS]))}, trains every one."
        )
