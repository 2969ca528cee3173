"""Adds three kinds of task: language models and classifiers on --data, and classifiers on any data set of TFDS.

Every run imports this module. Those of the tasks are imported only when needed: they are slow to load, or need an
extra.
"""

import os
from collections.abc import Mapping
from typing import Any

from crossover_jax.finetuning.huggingface import hub
from crossover_jax.finetuning.revisions import pin_date, pin_revisions
from crossover_jax.trainer import models, processes
from crossover_jax.trainer.configs.keys import FILES, REMAT, Plan
from crossover_jax.trainer.configs.values import typed
from crossover_jax.trainer.files.model_files import read_json
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.kinds import BUILTIN, Kind, Kinds, complete_for_config
from crossover_jax.trainer.tasks.roles import with_roles


def _kind_of_config(config: Plan) -> Kind:
    """For --data, this reads the model's config.json, and raises `ValueError` if there is no model."""
    return _kind_of_model(config.model.name, config["model.revision"]) if config.dataset.name == FILES else NAMED


def _kind_of_model(name: str, revision: str | None = None) -> Kind:
    """Return the image or the language kind of task for a built-in model, a folder or a model of the Hub."""
    if name in models.MODELS:
        return LANGUAGE if name == "decoder" else IMAGES
    path = hub.any_config(hub.at_revision(name, revision))
    if path is None:  # probably a LoRA adapter, which the language model's loader handles
        return LANGUAGE
    model_type = read_json(path).get("model_type")
    return IMAGES if model_type in (None, "resnet") else LANGUAGE  # our own exports have no such key


def _choose_preset(values: Mapping[str, Any]) -> str | None:
    """Return the name of the preset for a task on a language model, or for the user's files; or None."""
    keys = ("task", "model.name", "model.revision", "dataset.data_dir")
    task, model, revision, source = (typed(key, values.get(key)) for key in keys)
    if task is not None:
        return "finetune:task" if _is_pretrained_language_model(model) else None
    if values.get("dataset.name") != FILES:
        return None
    if model is None:
        if "://" in (source or ""):
            raise ValueError(
                f"--model must be given with data in a bucket or on the Hub, got only {source}: pass --model=resnet18 "
                "for images, or --model=decoder for text."
            )
        return "images" if _looks_like_images(source or "") else "lm"
    return "lm" if model == "decoder" else _kind_of_model(model, revision).preset


def _is_pretrained_language_model(name: str | None) -> bool:
    """Return whether `name` is a language model. An unknown name is no error, since a task may define it."""
    if name is None or not ("/" in name or os.path.isdir(name)):
        return False
    try:
        return _kind_of_model(name).is_language_model
    except ValueError:
        return False


def _looks_like_images(path: str) -> bool:
    from crossover_jax.finetuning.data.images import detection

    return detection.looks_like_images(path)


def _collect_facts(config: Plan, task: Task) -> dict[str, Any]:
    return {
        "has_hub_model": config.model.name not in models.MODELS and hub.is_on_hub(config.model.name),
        "has_adapter": task.language_model is not None and task.language_model.source.adapter is not None,
    }


def _start_from_export(record: Record, export: str, base: str | None) -> Record | None:
    from crossover_jax.finetuning.exported_model import start_from_export

    return start_from_export(record, export, base)


# Images


def _make_named_task(config: Plan, *, with_data: bool) -> Task:
    from crossover_jax.finetuning.tasks.images.training import make_named_task

    return make_named_task(config, with_data=with_data)


def _make_image_task(config: Plan, *, with_data: bool) -> Task:
    from crossover_jax.finetuning.tasks.images.training import make_task

    del with_data  # the classes come from the data
    if config["lora.rank"] is not None:
        raise ValueError(
            f"`--lora` must be left out for {config.model.name}, a model of images, got {config['lora.rank']}."
        )
    return complete_for_config(make_task(config), config)


def _inspect_images(config: Plan, _examples: int, sheet: str | os.PathLike) -> int:
    from crossover_jax.finetuning.tasks.images.inspection import inspect_images

    return inspect_images(config, local_path("--sheet", sheet))


def _image_settings(task: Task) -> dict[str, Any]:
    """Return the config values that an image task took from its data, by which other data must be read too."""
    from crossover_jax.finetuning.tasks.images.training import shared_settings

    return shared_settings(task)


def _image_fixed_norm(config: Plan) -> str | None:
    """Return the `norm` option with which an image model needs no batch statistics, or None."""
    from crossover_jax.finetuning.tasks.images.training import fixed_norm

    return fixed_norm(config)


# Language models


def _make_language_task(config: Plan, *, with_data: bool) -> Task:
    hub.require_extra()
    from crossover_jax.finetuning.tasks.language import make_task

    return complete_for_config(make_task(config, with_data=with_data), config)


def _plan_language(config: Plan) -> Task:
    """Build the language task without data, to plan its sharding."""
    return with_roles(_make_language_task(config, with_data=False), config)


def _inspect_text(config: Plan, examples: int, _sheet: str | os.PathLike) -> int:
    """Print the data report and the documents' lengths, and return the number of training sequences."""
    hub.require_extra()
    from crossover_jax.finetuning.data.documents import load_dataset, report
    from crossover_jax.finetuning.tasks.language_model import model_of

    source = model_of(config).source
    train, _ = load_dataset(
        config.dataset, source.tokenizer, vocab_size=source.architecture.vocab_size, num_examples=examples
    )
    for line in report.lengths(train):
        processes.say(line)
    return len(train)


def _language_savings(config: Plan) -> list[tuple[str, Any]]:
    """List remat, LoRA and the formats of a quantized base model."""
    quantized = [("model.options.quantize", name) for name in ("int8", "nf4")]
    return [(REMAT, True), ("lora.rank", config["lora.rank"] or 16), *quantized]


NAMED = BUILTIN._replace(make=_make_named_task)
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
    savings=_language_savings,
    is_language_model=True,
)
KINDS = Kinds(
    of_config=_kind_of_config,
    choose_preset=_choose_preset,
    pin=lambda config: pin_date(pin_revisions(config)),
    collect_facts=_collect_facts,
    start_from_export=_start_from_export,
)
