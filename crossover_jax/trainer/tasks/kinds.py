"""Defines the four kinds of task: built-in, the user's own, images and language.

Each is a `Kind` record. Code outside of this folder reads its fields, and never compares kinds.

The modules of images and of language models are imported only when needed: they are slow to load, or need an extra.
"""

import contextlib
import os
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from crossover_jax.trainer import data, models, processes
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.configs.keys import FILES, Plan
from crossover_jax.trainer.configs.refusals import refuse_new_run
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.huggingface import hub
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks import builtin, own
from crossover_jax.trainer.tasks.checks import complete_task, with_coupling
from crossover_jax.trainer.tasks.master_weights import with_master_weights
from crossover_jax.trainer.tasks.roles import with_roles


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
    has_head: bool = False
    is_user_code: bool = False
    has_named_data: bool = False
    needs_data: bool = False
    is_language_model: bool = False


def get_task_kind(config: Plan) -> Kind:
    """Return a config's kind of task: built-in, the user's own, images or language.

    For --data without --task, this reads the model's config.json, and raises `ValueError` if there is no model.
    """
    if config.task is not None:
        return OWN
    if config.dataset.name != FILES:
        return BUILTIN
    return kind_of_model(config.model.name, config.model.revision)


def kind_of_model(name: str, revision: str | None = None) -> Kind:
    """Return the image or the language kind of task for a built-in model, a folder or a model of the Hub."""
    if name in models.MODELS:
        return LANGUAGE if name == "decoder" else IMAGES
    path = hub.any_config(hub.at_revision(name, revision))
    if path is None:  # probably a LoRA adapter, which the language model's loader handles
        return LANGUAGE
    model_type = hub.read_json(path).get("model_type")
    return IMAGES if model_type in (None, "resnet") else LANGUAGE  # our own exports have no such key


def without_user_task(config: Plan) -> Plan:
    """Return a copy of the config without the user's task, which describes only the underlying model.

    A user's loss does not change which variables that model has.
    """
    return derive(config, {"task": None, "dataset.name": FILES, "label_smoothing": 0.0})


def _complete_for_config(task: Task, config: Plan) -> Task:
    """Validate and complete a task for the config's micro-batch size."""
    with recording_reads():  # so that these reads of the config do not count as the task's
        rows = max(1, config.batch_size // config.num_workers // config.micro_batches)
        seed = config.seed
    return complete_task(task, rows=rows, seed=seed, refuse=partial(refuse_new_run, config, ["task"]))


def _make_builtin_task(config: Plan, *, with_data: bool) -> Task:
    task = builtin.make_task(config, with_data=with_data)
    if config.dataset.name in data.DATASETS:
        return task
    from crossover_jax.trainer.tasks.images.training import with_export

    return with_export(task, config)


# A user's task


def _make_user_task(config: Plan, *, with_data: bool) -> Task:
    del with_data  # the user's function decides what it reads
    task = _complete_for_config(own.make_task(config), config)
    with recording_reads():
        refuse = partial(refuse_new_run, config, ["task"])
        task = with_coupling(task, config.eval_batch_size, num_workers=config.num_workers, refuse=refuse)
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


# Images


def _make_image_task(config: Plan, *, with_data: bool) -> Task:
    from crossover_jax.trainer.tasks.images.training import make_task

    del with_data  # the classes come from the data
    if config.lora.rank is not None:
        raise ValueError(
            f"`--lora` must be left out for {config.model.name}, a model of images, got {config.lora.rank}."
        )
    return _complete_for_config(make_task(config), config)


def _inspect_images(config: Plan, _examples: int, sheet: str | os.PathLike) -> int:
    from crossover_jax.trainer.tasks.images.inspection import inspect_images

    return inspect_images(config, local_path("--sheet", sheet))


def _image_settings(task: Task) -> dict[str, Any]:
    """Return the config values that an image task took from its data, by which other data must be read too."""
    from crossover_jax.trainer.tasks.images.training import shared_settings

    return shared_settings(task)


def _image_fixed_norm(config: Plan) -> str | None:
    """Return the `norm` option with which an image model needs no batch statistics, or None."""
    from crossover_jax.trainer.tasks.images.training import fixed_norm

    return fixed_norm(config)


# Language models


def _make_language_task(config: Plan, *, with_data: bool) -> Task:
    hub.require_extra()
    from crossover_jax.trainer.tasks.language import make_task

    return _complete_for_config(make_task(config, with_data=with_data), config)


def _plan_language(config: Plan) -> Task:
    """Build the language task without data, to plan its sharding."""
    return with_roles(_make_language_task(config, with_data=False), config)


def _inspect_text(config: Plan, examples: int, _sheet: str | os.PathLike) -> int:
    """Print the data report and the documents' lengths, and return the number of training sequences."""
    hub.require_extra()
    from crossover_jax.trainer.data.documents import load_dataset, report
    from crossover_jax.trainer.tasks.language_model import model_of

    source = model_of(config).source
    train, _ = load_dataset(
        config.dataset, source.tokenizer, vocab_size=source.architecture.vocab_size, num_examples=examples
    )
    for line in report.lengths(train):
        processes.say(line)
    return len(train)


BUILTIN = Kind("builtin", "fashion_mnist", _make_builtin_task, has_named_data=True)
OWN = Kind("own", "task", _make_user_task, planned=_plan_user_task, is_user_code=True)
IMAGES = Kind(
    "images",
    "images",
    _make_image_task,
    inspect=_inspect_images,
    example_unit="images",
    data_settings=_image_settings,
    fixed_norm=_image_fixed_norm,
    has_head=True,
    needs_data=True,
)
LANGUAGE = Kind(
    "language",
    "finetune",
    _make_language_task,
    planned=_plan_language,
    inspect=_inspect_text,
    example_unit="sequences",
    is_language_model=True,
)
