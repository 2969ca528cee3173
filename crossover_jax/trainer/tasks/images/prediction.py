"""The classes of new images, by a trained classifier."""

import os
import pathlib
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from crossover_jax.trainer.data.images import crops, decoding
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.tasks.images import pretrained

PyTree = Any
BATCH = 32


def classify(model: str | os.PathLike, files: Sequence[str | os.PathLike]) -> list[dict[str, float]]:
    """For each image file, the probability of each class. `model` is an export, or a ResNet of the Hub.

    Images are prepared as in the trainer's evaluation. Raises `ValueError` for a model or a file that cannot be read.
    """
    if isinstance(files, str | os.PathLike):
        raise ValueError(f"`files` must be a list of files, got {files!r}: put it into one.")
    classifier = pretrained.find(os.fspath(model), {})
    weights = classifier.weights
    if weights is None or not weights.classes:
        raise ValueError(f"`model` must have the names of its classes, got {model} without: train it on yours first.")
    preprocessing = classifier.preprocessing
    graphdef, params, state = classifier.shapes(len(weights.classes))
    params, state = jax.device_put(jax.tree.map(np.asarray, weights.read((params, state))))

    @jax.jit
    def predict(params: PyTree, state: PyTree, images: jax.Array) -> jax.Array:
        logits, _ = classifier.apply(graphdef, params, state, images, train=False)
        return jax.nn.softmax(logits)

    decoding.configure_pillow()
    found = []
    for start in range(0, len(files), BATCH):
        images = np.stack([_pixels(pathlib.Path(file), preprocessing) for file in files[start : start + BATCH]])
        for row in jax.device_get(predict(params, state, jax.device_put(images))).tolist():
            probabilities = dict.fromkeys(weights.classes, 0.0)
            for name, probability in zip(weights.classes, row, strict=True):
                probabilities[name] += probability  # ImageNet has two classes called "crane"
            found.append(probabilities)
    return found


def _pixels(path: pathlib.Path, preprocessing: Preprocessing) -> np.ndarray:
    try:
        with decoding.open_file(path.expanduser()) as file:
            return crops.pixels(file, preprocessing)
    except decoding.Unreadable as error:
        raise ValueError(f"{path} {error}.") from error
