"""Builds the `Task` that a config describes: its model, loss and data.

`kinds.py` selects the builder: `builtin.py` for the built-in data sets, `own.py` for a user's task, and an extension's
for any other.
"""

import os
import pathlib
from collections.abc import Mapping
from typing import Any

from crossover_jax._base.extensions import list_module_folders
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.task import Task, get_language_model
from crossover_jax.trainer.tasks.held_out import SPLIT_KEYS, describe_eval_data, make_unread_error  # noqa: F401
from crossover_jax.trainer.tasks.kinds import FILES, Kind, added_kinds, get_task_kind  # noqa: F401  # for callers
from crossover_jax.trainer.tasks.roles import with_roles

__path__ = [*__path__, *list_module_folders(__name__)]


def make_task(config: Plan, *, with_data: bool = True) -> Task:
    """Build and validate the task of a config, with `Split`s as its data.

    Raises `ValueError` and `data.DataMissing`.

    With `with_data=False`, the data is not read unless building the model needs it.
    """
    return with_roles(get_task_kind(config).make(config, with_data=with_data), config)


def digests(task: Task) -> str:
    """Join the hashes of the inputs that checkpoints do not store: frozen weights, training and evaluation data."""
    return ", ".join([*frozen_digests(task), task.train_data.digest, task.eval_data.digest])


def device_choices(task: Task) -> dict[str, str]:
    """Return the attention kernel that this process chose by a trial, on which all processes must agree."""
    model = get_language_model(task)
    return {} if model is None else {"config.model.options.attention": model.kernel}


def frozen_digests(task: Task) -> list[str]:
    """Return a list with the hash of the frozen weights, or an empty one if the task has none."""
    return [] if task.frozen is None else [f"frozen weights:{task.frozen_digest}"]


def require_outside_data(config: Plan, workdir: str | os.PathLike) -> None:
    """Raise `ValueError` if a run would write into the folder of its own data, and later read that as data."""
    if config.dataset.name != FILES or "://" in os.fspath(workdir):
        return
    for folder in filter(None, (config.dataset.data_dir, config.dataset.eval_data)):
        if pathlib.Path(workdir).resolve().is_relative_to(pathlib.Path(folder).resolve()):
            raise ValueError(f"`--workdir` must lie outside of the data in {folder}, got {workdir}: name another one.")


def subject(settings: Mapping[str, Any]) -> str:
    """Describe a run's model and data in a few words, from its flattened config.

    >>> subject({"model.name": "mlp", "dataset.name": "files", "dataset.data_dir": "photos"})
    'mlp on photos'
    """
    if settings.get("task") is not None:
        return settings["task"]
    source = settings["dataset.data_dir" if settings["dataset.name"] == FILES else "dataset.name"]
    return f"{settings['model.name']} on {source}"
