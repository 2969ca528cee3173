"""Loads a user's task, from `--task=FILE:FUNCTION` or from Python, and adapts it to the trainer."""

import dataclasses
import inspect
from typing import Any

from crossover_jax.commands.plain_flags import ADDED_FLAGS, format_flag
from crossover_jax.trainer import processes, user_code
from crossover_jax.trainer.configs import default, fashion_mnist
from crossover_jax.trainer.configs.config import setting
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.data.pipelines import evaluation_split, training_split
from crossover_jax.trainer.data.streams import Ordered
from crossover_jax.trainer.processes import caller_mesh
from crossover_jax.trainer.task import Task, get_language_model
from crossover_jax.trainer.tasks.foreign_loss import bind_loss_axes
from crossover_jax.trainer.tasks.nnx import ModuleTask
from crossover_jax.trainer.tasks.sharding import with_worker_axes
from crossover_jax.trainer.user_code import locate_errors, split


def make_task(config: Plan) -> Task:
    """Load the user's task in `config.task`, and adapt it to the trainer.

    A function is given the config if it takes an argument.
    """
    with caller_mesh.restore():
        task = _load(config)
    with recording_reads():  # so that these reads of the config do not count as the task's
        task = _with_error_locations(with_worker_axes(_adapt_loss(task, config)))
        return _with_splits(task, config)


def _with_splits(task: Task, config: Plan) -> Task:
    """Convert the task's training and evaluation data, of any supported type, to the trainer's `Split`s."""
    train_data, eval_data = task.train_data, task.eval_data
    has_steps = config.steps is not None
    train_data = training_split(train_data, task.preprocess, batch_size=config.batch_size, has_steps=has_steps)
    if isinstance(train_data, Ordered) and config.on_nan == "rollback":
        raise ValueError(
            "`config.on_nan='rollback'` needs data that can be reshuffled, but `train_data` is read in its own order: "
            "use `on_nan='stop'`."
        )
    return dataclasses.replace(task, train_data=train_data, eval_data=evaluation_split(eval_data, task.preprocess))


def _load(config: Plan) -> Task:
    """Import the user's task, or call the function that makes it, and check the result."""
    assert config.task is not None
    task = user_code.load(config.task, "task")
    origin = "`task`"
    if callable(task):
        source, name = split(config.task)
        name = getattr(task, "__name__", name)
        origin = f"{name}()" if user_code.is_in_no_file(source) else f"{name}() of {source}"
        arguments = [default.as_config(config)] if inspect.signature(task).parameters else []
        if not arguments:
            for flag in _flags_for_the_task(config):
                raise ValueError(
                    f"`{flag}` must be left out for a task that does not read the config, got it with {name}(): give "
                    f"{name} an argument `config`."
                )
        with locate_errors(f"{name}()"):
            task = task(*arguments)
        if not isinstance(task, Task):
            raise ValueError(f"{origin} must return a `crossover_jax.trainer.task.Task`, got {type(task).__name__}.")
    elif not isinstance(task, Task):
        raise ValueError(f"`task` must be a `Task`, a function that returns one, or FILE:FUNCTION, got {task!r}.")
    elif get_language_model(task) is None and (flags := _flags_for_the_task(config)):
        # This is only a note, because the user may have built the task from this config. A language task always is
        # built so.
        processes.say(f"note: the task is given as an object, so the trainer itself does not read {', '.join(flags)}")
    if task.train_data is None or task.eval_data is None:
        raise ValueError(f"{origin} must give `train_data` and `eval_data`, got None: hold a part out.")
    return task


def _adapt_loss(task: Task, config: Plan) -> Task:
    """Adapt the task's loss to a worker's axes, and report layers that were built in evaluation mode."""
    if isinstance(task, ModuleTask) and (layers := task.layers_in_eval_mode):
        names = layers[0] + (f" and {len(layers) - 1} more" if len(layers) > 1 else "")
        processes.say(f"note: in evaluation mode, as built, also in training: {names}; `model.train()` ends that")
    loss = bind_loss_axes(task.loss, task.axes or {}, num_workers=config.num_workers)
    return dataclasses.replace(task, loss=loss)


def _with_error_locations(task: Task) -> Task:
    """Wrap the task's functions so that their errors name the line in the user's code."""
    wrapped: dict[str, Any] = {}
    for field in ("init", "loss", "preprocess", "scores", "export"):
        if getattr(task, field) is not None:
            wrapped[field] = user_code.with_error_location(f"the task's `{field}`", getattr(task, field))
    return dataclasses.replace(task, **wrapped)


def _flags_for_the_task(config: Plan) -> list[str]:
    """List the model and data flags that the user has set, which have no effect unless the task reads them."""
    # The options of fashion_mnist count as unset, because it is the default config.
    unset_options = ({}, fashion_mnist.get_config().model.options.to_dict())
    defaults = default.get_config()
    differs = {
        "model.name": config.model.name != defaults.model.name,
        "dataset.name": config.dataset.name == "files",
        "dataset.eval_data": config.dataset.eval_data is not None,
        **{key: config[key] is not None for flag in ADDED_FLAGS for key in flag.keys},
        "label_smoothing": config.label_smoothing != 0,
    }
    # `data_dir` is not checked, because launch files set it.
    for key in ("train_split", "held_out", "sequence", "columns", "encoding"):
        differs[f"dataset.{key}"] = config.dataset.get(key) != defaults.dataset.get(key)
    keys = [key for key in differs if differs[key] and setting(config, key).origin != "preset"]
    flags = ["--data" if key == "dataset.name" else format_flag(key) for key in keys]
    has_options = any(setting(config.model.options, name).origin != "preset" for name in config.model.options)
    return flags + ["--config.model.options"] * (has_options and config.model.options.to_dict() not in unset_options)
