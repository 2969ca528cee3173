"""Defines the kinds of task: built-in, the user's own, and those that extensions add.

Each is a `Kind` record. Code outside of this folder reads its fields, and never compares kinds.
"""

import contextlib
import os
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.configs.keys import FILES, Plan
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks import builtin, own
from crossover_jax.trainer.tasks.checks import complete_task, with_coupling
from crossover_jax.trainer.tasks.master_weights import with_master_weights


class Kind(NamedTuple):
    """What the trainer must know about a kind of task, besides the `Task` itself.

    Attributes:
      name: for messages and tables.
      preset: the shipped config that a run without --config starts from.
      make: `make(config, with_data=...)` builds and validates the task.
      planned: builds the language task without data, to plan the sharding; returns None for other models.
      inspect: `inspect(config, examples, sheet)` describes the data, and returns the number of training examples.
      example_unit: what a batch counts, in the plural.
      data_settings: the config values that a task took from its data. Other data must be read by them too.
      fixed_norm: the option `norm` with which the model needs no statistics of batches; None if there is no choice.
      savings: keys with values that each save memory on top of those before, as advice for a run that does not fit.
      has_head: whether the model is a classifier, whose last layer is `models.HEAD`.
      is_user_code: whether a user's function makes the task, and gives the keys of model and data their meaning.
      has_named_data: whether the data set is one of ours, whose shapes are known without reading it.
      needs_data: whether the shapes of the variables depend on the data, so that an export must read the data.
      is_language_model: whether the config alone describes a language model, whose weights can stay unread.
    """

    name: str
    preset: str
    make: Callable[..., Task]
    planned: Callable[[Plan], Task | None] = lambda _config: None
    inspect: Callable[[Plan, int, str | os.PathLike], int] | None = None
    example_unit: str = "examples"
    data_settings: Callable[[Task], dict[str, Any]] = lambda _task: {}
    fixed_norm: Callable[[Plan], str | None] = lambda _config: None
    savings: Callable[[Plan], Sequence[tuple[str, Any]]] = lambda _config: ()
    has_head: bool = False
    is_user_code: bool = False
    has_named_data: bool = False
    needs_data: bool = False
    is_language_model: bool = False


class Kinds(NamedTuple):
    """The kinds of task that an extension adds, with what the trainer asks before it knows a run's kind.

    Attributes:
      of_config: the kind of a run that has neither a user's task nor a built-in data set.
      choose_preset: the preset for the settings of a command without --config, by dotted keys; or None.
      pin: fixes the inputs that could change under a run. All processes call it.
      collect_facts: the properties of a run on which the `Reader`s of the extension's keys depend.
      start_from_export: `(record, export, base)` gives the record of a run that begins from an export, or None.
    """

    of_config: Callable[[Plan], Kind]
    choose_preset: Callable[[Mapping[str, Any]], str | None]
    pin: Callable[[Plan], Plan]
    collect_facts: Callable[[Plan, Task], dict[str, Any]]
    start_from_export: Callable[[Record, str, str | None], Record | None]


def added_kinds() -> list[Kinds]:
    return [pkgutil.resolve_name(each.kinds) for each in INSTALLED if each.kinds]


def get_task_kind(config: Plan) -> Kind:
    """Return a config's kind of task. An extension may read the model's files for that. Raises `ValueError`."""
    if config.task is not None:
        return OWN
    if config.dataset.name in data.DATASETS:
        return BUILTIN
    for kinds in added_kinds():
        return kinds.of_config(config)
    raise ValueError(
        f"`config.dataset.name` must be one of {', '.join(data.DATASETS)}, got {config.dataset.name}, which no "
        "installed extension reads: pass --task with a function that reads your data."
    )


def without_user_task(config: Plan) -> Plan:
    """Return a copy of the config without the user's task, which describes only the underlying model.

    A user's loss does not change which variables that model has.
    """
    return derive(config, {"task": None, "dataset.name": FILES, "label_smoothing": 0.0})


def complete_for_config(task: Task, config: Plan) -> Task:
    """Validate and complete a task for the config's micro-batch size."""
    with recording_reads():  # so that these reads of the config do not count as the task's
        rows = max(1, config.batch_size // config.num_workers // config.micro_batches)
        seed = config.seed
    return complete_task(task, rows=rows, seed=seed)


def _make_user_task(config: Plan, *, with_data: bool) -> Task:
    del with_data  # the user's function decides what it reads
    task = complete_for_config(own.make_task(config), config)
    with recording_reads():
        task = with_coupling(task, config.eval_batch_size, num_workers=config.num_workers)
    widened = with_master_weights(task) if config.master_weights else task
    if widened is not task:
        processes.say("note: the task's 16-bit parameters have float32 master weights, which are trained and sent")
    return widened


def _plan_user_task(config: Plan) -> Task | None:
    """Return the language model's task to plan the sharding of a user's task, which may be slow to build, or None."""
    # Only a name on the Hub or a folder can be a pretrained language model.
    if "/" in config.model.name or os.path.isdir(config.model.name):
        model_config = without_user_task(config)
        with contextlib.suppress(ValueError):  # a user's task may mean anything by --model
            return get_task_kind(model_config).planned(model_config)
    return None


BUILTIN = Kind("builtin", "fashion_mnist", builtin.make_task, has_named_data=True)
OWN = Kind("own", "task", _make_user_task, planned=_plan_user_task, is_user_code=True)
