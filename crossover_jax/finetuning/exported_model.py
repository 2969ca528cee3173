"""Opens exports in the formats of the Hub, for `load_model` and `eval`."""

import functools
import os
from collections.abc import Callable

import jax

from crossover_jax.finetuning.huggingface import hub
from crossover_jax.finetuning.tasks.images import pretrained
from crossover_jax.trainer import exported_model
from crossover_jax.trainer.files.model_files import fetch_export, read_config
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.tasks.exported_classifier import Predictor


@functools.wraps(exported_model.load_model, assigned=["__doc__"])
def load_model(folder: str | os.PathLike) -> Callable[[jax.typing.ArrayLike], jax.Array]:
    name = os.fspath(folder)
    if read_config(fetch_export(name)).get("model_type") == "resnet":
        return Predictor(name, pretrained.find(name, {}))
    return exported_model.load_model(folder)


def start_from_export(record: Record, export: str, base: str | None) -> Record | None:
    """Rewrite a run's recorded config so that the task loads the export as its pretrained model.

    Returns None for an export in the format of a user's task.
    """
    if record.config.get("task") and hub.model_file(export, hub.GENERATION_CONFIG) is None:
        return None
    kept = ("model.options.dtype", "model.options.ignore")  # the export's files define all other options
    values = {key: x for key, x in record.config.items() if key in kept or not key.startswith("model.options.")}
    values |= {"model.name": export if "://" in export else os.path.abspath(export), "model.revision": None}
    values |= {"model.base": base, "model.base_revision": None}
    data = record.data
    # A LoRA run whose export has no adapter file was exported with --merge.
    if hub.model_file(export, hub.ADAPTER_CONFIG) is None and values.get("lora.rank") is not None:
        values = {key: x for key, x in values.items() if not key.startswith("lora.")}
        data = data.partition(", ")[2]  # without the digest of the frozen base
    return Record(values, values, data)
