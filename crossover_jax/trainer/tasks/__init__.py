"""The task that a config names: a user's, or one of ours."""

import importlib
import os
import pathlib
from collections.abc import Mapping
from typing import Any, Literal

import ml_collections

from crossover_jax.trainer import models
from crossover_jax.trainer.data.images.detection import looks_like_images  # noqa: F401  # for callers
from crossover_jax.trainer.huggingface import hub
from crossover_jax.trainer.task import Task, language_model_of
from crossover_jax.trainer.tasks import builtin, own
from crossover_jax.trainer.tasks.checks import completed

Kind = Literal["own", "builtin", "images", "language"]
FILES = "files"  # `config.dataset.name` for --data


def make_task(config: ml_collections.ConfigDict, *, with_data: bool = True) -> Task:
    """The checked task of a config, whose data are `Split`s. Raises `ValueError` and `data.DataMissing`.

    Without data, none are read where the model does not depend on them.
    """
    kind = kind_of(config)
    if kind == "builtin":
        return builtin.make_task(config, with_data=with_data)
    if kind == "images" and config.lora.rank is not None:
        raise ValueError(
            f"`--lora` must be left out for {config.model.name}, a model of images, got {config.lora.rank}."
        )
    # These two are imported only when needed: the language models need an extra.
    if kind == "language":
        hub.require_extra()
        task = importlib.import_module(f"{__name__}.language").make_task(config, with_data=with_data)
    elif kind == "images":
        task = importlib.import_module(f"{__name__}.images").make_task(config)
    else:
        task = own.make_task(config)
    return completed(task, rows=max(1, config.batch_size // config.num_workers // config.micro_batches))


def kind_of(config: ml_collections.ConfigDict) -> Kind:
    """Which module makes the task of a config."""
    if config.task is not None:
        return "own"
    if config.dataset.name != FILES:
        return "builtin"
    return kind_of_model(config.model.name, config.model.get("revision"))


def kind_of_model(name: str, revision: str | None = None) -> Kind:
    """Whether one of our models, a folder or a model of the Hub reads images or text."""
    if name in models.MODELS:
        return "language" if name == "decoder" else "images"
    path = hub.any_config(hub.at_revision(name, revision))
    if path is None:  # such as an adapter, of which the language models know more
        return "language"
    model_type = hub.read_json(path).get("model_type")
    return "images" if model_type in (None, "resnet") else "language"  # our own exports have no such key


def digests(task: Task) -> str:
    """Identifies what a run reads and never saves: its frozen variables, if any, and last its data for evaluation."""
    return ", ".join([*frozen_digests(task), task.train_data.digest, task.eval_data.digest])


def device_choices(task: Task) -> dict[str, str]:
    """What each process has chosen by a trial on its own device. All must have chosen the same."""
    model = language_model_of(task)
    return {} if model is None else {"config.model.options.attention": model.kernel}


def frozen_digests(task: Task) -> list[str]:
    return [] if task.frozen is None else [f"frozen weights:{task.frozen_digest}"]


def require_outside_data(config: ml_collections.ConfigDict, workdir: str | os.PathLike) -> None:
    """Raise `ValueError` if a run would write into the folder of its own data, and later read that as data."""
    if config.dataset.name != FILES or "://" in os.fspath(workdir):
        return
    for folder in filter(None, (config.dataset.data_dir, config.dataset.eval_data)):
        if pathlib.Path(workdir).resolve().is_relative_to(pathlib.Path(folder).resolve()):
            raise ValueError(f"`--workdir` must lie outside of the data in {folder}, got {workdir}: name another one.")


def subject(settings: Mapping[str, Any]) -> str:
    """What is trained, in a few words, by a config's dotted names.

    >>> subject({"model.name": "mlp", "dataset.name": "files", "dataset.data_dir": "photos"})
    'mlp on photos'
    """
    if settings.get("task") is not None:
        return settings["task"]
    source = settings["dataset.data_dir" if settings["dataset.name"] == FILES else "dataset.name"]
    return f"{settings['model.name']} on {source}"
