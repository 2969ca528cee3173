"""`crossover-jax eval`: scores a checkpoint or an export on held-out data, and writes nothing into either.

The task is rebuilt from a record: the JSON metadata that a checkpoint or an export stores about its run.
"""

import argparse
import dataclasses
import os
import sys
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

import jax

from crossover_jax.commands.parser import parse
from crossover_jax.commands.tools import EVAL
from crossover_jax.trainer import checkpoints, processes, tasks
from crossover_jax.trainer.checkpoints import stored_run
from crossover_jax.trainer.checkpoints.averaging import Model
from crossover_jax.trainer.checkpoints.model import open_stored_models, read_at_step
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.data import acceptance
from crossover_jax.trainer.data.asked_splits import is_training_split
from crossover_jax.trainer.export import add_run_data, exit_on_user_error, parse_worker
from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.model_files import fetch_export
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.files.variables import WEIGHTS_FOLDER, read_variables
from crossover_jax.trainer.hardware.memory import enlarge_pool
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.reporting import card, report
from crossover_jax.trainer.reporting.figures import HeldOut
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables, on_host


@changes.scope(undo=False)
def main(argv: Sequence[str], on_record: Callable[[Record], None] = lambda record: None) -> None:
    """Run the command `eval`, and print the metrics as a table. `on_record` sees a checkpoint before it is scored."""
    args = parse(EVAL, argv, fail=sys.exit)
    with exit_on_user_error():
        enlarge_pool()
        processes.share_accelerator()
        root = run_path("RUN", args.run)
        if checkpoints.steps(root):
            lines = read_at_step(root, args.step, partial(_score_checkpoint, root, args, on_record))
        else:
            lines = _score_export(args)
    processes.say(report.table(lines))


def _score_checkpoint(
    root: RunPath, args: argparse.Namespace, on_record: Callable[[Record], None], step: int
) -> dict[str, str]:
    """Evaluate the model in a run's checkpoint, and return the lines of the results table."""
    record = checkpoints.load_record(root, step)
    worker = parse_worker(args.workers, record)
    on_record(record)
    config, task = _load_task(record, args, args.base)
    stored = open_stored_models(root, record, config, task)
    scores = _score(config, task, stored.read(worker), stored.shapes.params)
    return {"model": f"step {step} of {args.run}" + ("" if worker is None else f", worker {worker}"), **scores}


def _score_export(args: argparse.Namespace) -> dict[str, str]:
    """Evaluate an exported model, and return the lines of the results table."""
    record = card.read_training(cache.ensure_local("RUN", args.run, [card.TRAINING, "README.md"]))
    if record is None:
        raise ValueError(f"`RUN` must hold a run's checkpoints or an export, got {args.run}: name such a folder.")
    if (args.step, args.workers) != ("last", "mean"):
        raise ValueError(f"`--step` and `--workers` must be left out for {args.run}, an export of one model.")
    folder = fetch_export(args.run)
    is_orbax = (folder / WEIGHTS_FOLDER).is_dir()
    if is_orbax:
        config, task = _load_task(record, args, args.base)
    else:  # an extension's format, which the task reads as its pretrained model
        config, task = _load_task(_start_from_export(record, args.run, args.base), args, None)
    shapes = jax.eval_shape(partial(first_variables, task, 0))
    if is_orbax:
        params, state = read_variables(folder, "model", shapes.params, shapes.state)
    else:
        params, state, _ = jax.tree.map(on_host, task.pretrained)
    return {"model": args.run, **_score(config, task, Model(params, state or shapes.state, 0.0), shapes.params)}


def _start_from_export(record: Record, export: str, base: str | None) -> Record:
    """Return the record of a run that begins from the export. Raises `ValueError` if no kind of task reads that."""
    for kinds in tasks.added_kinds():
        if (started := kinds.start_from_export(record, export, base)) is not None:
            return started
    raise ValueError(f"`RUN` must be in a format of the trainer, got {export} in its task's own: name the run.")


def _load_task(record: Record, args: argparse.Namespace, base: str | None) -> tuple[Plan, Task]:
    """Rebuild the run's config and task, with the evaluation data that the flags ask for."""

    def load_config(values: dict[str, Any]) -> Plan:
        changed = record._replace(config=record.config | values)
        code = {"task": args.task, "algorithm": args.algorithm, "trust_code": args.trust_code}
        return stored_run.rebuild_config(changed, base=base, data_dir=args.data_dir, **code)

    config = load_config({})
    task = _rebuild_task(record, config, allow=args.allow_config_change)
    if args.split is None and args.eval_data is None:
        return config, task
    kind = tasks.get_task_kind(config)
    has_our_reader = config.dataset.name == tasks.FILES and (not kind.is_user_code or task.language_model is not None)
    if has_our_reader and args.eval_data is None and is_training_split(config.dataset, args.split):
        return config, dataclasses.replace(task, eval_data=task.train_data)  # without what the run has held out
    if args.eval_data is not None and kind.has_named_data:
        raise ValueError(f"`--eval_data` needs a run on --data, got one on {config.dataset.name}: pass --split.")
    asked = load_config(_keys_of_flags(args) | kind.data_settings(task))
    with recording_reads() as read_keys:
        eval_data = stored_run.make_task(asked).eval_data
    asked_task = dataclasses.replace(task, eval_data=eval_data)
    if kind.is_user_code:
        _check_flags_took_effect(args, config, read_keys, task, asked_task)
    return asked, asked_task


def _rebuild_task(record: Record, config: Plan, *, allow: Collection[str]) -> Task:
    """Rebuild the run's task with its data, which must be those of the run unless the user accepts any."""
    if "data" in allow:
        return stored_run.task_with_data(record, config, any_data=True)
    try:
        return add_run_data(
            record, config, stored_run.task_without_data(record, config, with_frozen=False, allow=allow)
        )
    except stored_run.OtherData as error:
        raise ValueError(
            f"{error} To score the data as they are now, pass --allow_config_change=data; the run may have trained on "
            "some that are now held out."
        ) from None


def _keys_of_flags(args: argparse.Namespace) -> dict[str, Any]:
    """Translate --split and --eval_data into config keys."""
    keys = {
        "dataset.eval_split": args.split or "test",
        "dataset.prefer_test": args.split == "test",  # takes the test split, and refuses data that lack it
        "dataset.accept": acceptance.COPIES,  # the model has been trained on them, so they leave the evaluation
    }
    if args.eval_data is not None:  # a relative path would be looked for where the run was started
        keys["dataset.eval_data"] = args.eval_data if "://" in args.eval_data else os.path.abspath(args.eval_data)
    return keys


def _check_flags_took_effect(
    args: argparse.Namespace, config: Plan, read_keys: Collection[str], before: Task, after: Task
) -> None:
    """Raise `ValueError` if a user's task has ignored --split or --eval_data, and so would score other data."""
    for flag, key in (("split", "dataset.eval_split"), ("eval_data", "dataset.eval_data")):
        if vars(args)[flag] is not None and key not in read_keys:
            raise tasks.make_unread_error(f"--{flag}={vars(args)[flag]}", config.task, key)
    is_other_split = args.split not in (None, config.dataset.eval_split) and args.eval_data is None
    if is_other_split and before.language_model is None and after.eval_data.digest == before.eval_data.digest:
        raise ValueError(
            f"`--split` must name a split that the task {config.task} knows, got {args.split}, for which it gives the "
            f"data of {config.dataset.eval_split}: leave it out to score those."
        )


def _score(config: Plan, task: Task, model: Model, shapes: Any) -> dict[str, str]:
    """Evaluate the model, and return the table's lines for its data and metrics."""
    metrics = HeldOut(config, task, shapes).metrics(model)
    metrics |= task.scores(metrics) if task.scores else {}
    return {"data": tasks.describe_eval_data(config, task)} | {name: f"{x:.4f}" for name, x in metrics.items()}
