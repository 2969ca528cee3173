"""Loads an exported built-in model as a function."""

import os
from collections.abc import Callable
from functools import partial

import jax

from crossover_jax.trainer import models
from crossover_jax.trainer.files.model_files import fetch_export, read_config
from crossover_jax.trainer.files.variables import WEIGHTS_FOLDER, read_variables
from crossover_jax.trainer.tasks import exported_classifier


def load_model(folder: str | os.PathLike) -> Callable[[jax.typing.ArrayLike], jax.Array]:
    """Load an exported classifier or byte-level decoder as a compiled function from a batch to its logits.

    Args:
      folder: what `export` has written, on a disk or as gs://BUCKET/FOLDER.

    Returns:
      A function of uint8 images `[batch, height, width, channels]`, which it normalizes as in training, or of bytes
      `[batch, sequence]`. For a classifier, its attribute `classes` lists the class names.

    Raises:
      ValueError: for a run, a damaged export, and the export of a user's task or of a language model for transformers.
    """
    name = os.fspath(folder)
    local = fetch_export(name)
    config = read_config(local)
    if config.get("task") or not ((local / WEIGHTS_FOLDER).is_dir() and exported_classifier.is_export(config)):
        raise ValueError(
            f"`folder` must be the export of a built-in model, got {name}: run `crossover-jax export` on a run first, "
            "and load any other export by the code in its README.md."
        )
    if config.get("dataset.name") != "text":
        return exported_classifier.Predictor(name, exported_classifier.read(local, config))
    # What remains is the byte-level decoder: rebuild its graph from the config, and load its weights.
    options = {
        key: value
        for key, value in exported_classifier.read_options(config).items()
        if key not in exported_classifier.DEVICE_OPTIONS
    }
    build = partial(models.build, "decoder", num_classes=256, image_shape=(), seed=0, **options)
    graphdef, *shapes = jax.eval_shape(build)
    variables = jax.device_put(read_variables(local, "decoder", *shapes))
    return partial(jax.jit(lambda *arguments: models.apply(graphdef, *arguments, train=False, key=None)[0]), *variables)
