"""Predicts the classes of new images with a trained classifier."""

import os
import pathlib
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer.data.images import crops, decoding
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.tasks.images import pretrained

BATCH = 32


class Predictor:
    """A trained classifier as a compiled function. `model` is an export, or a ResNet of the Hub."""

    def __init__(self, model: str):
        classifier = pretrained.find(model, {})
        weights = classifier.weights
        if weights is None or not weights.classes:
            raise ValueError(
                f"`model` must have the names of its classes, got {model} without: train it on yours first."
            )
        self.classes = list(weights.classes)
        self.preprocessing = classifier.preprocessing
        graphdef, params, state = classifier.shapes(len(self.classes))
        self._variables = jax.device_put(jax.tree.map(np.asarray, weights.read((params, state))))
        self._apply = jax.jit(lambda *arguments: classifier.apply(graphdef, *arguments, train=False)[0])

    def __call__(self, images: jax.typing.ArrayLike) -> jax.Array:
        """Compute the logits of uint8 images `[batch, height, width, channels]`."""
        images = jnp.asarray(images)
        if images.dtype != np.uint8 or images.shape[1:] != self.preprocessing.shape:
            raise ValueError(
                f"`images` must be a batch of uint8{list(self.preprocessing.shape)}, got {images.dtype}"
                f"{list(images.shape)}: pass pixels from 0 to 255, which the model normalizes itself."
            )
        return self._apply(*self._variables, images)


def classify(model: str | os.PathLike, files: Sequence[str | os.PathLike]) -> list[dict[str, float]]:
    """Predict the probability of each class for each image file. `model` is an export, or a ResNet of the Hub.

    Images are prepared as in the trainer's evaluation. Raises `ValueError` for a model or a file that cannot be read.
    """
    if isinstance(files, str | os.PathLike):
        raise ValueError(f"`files` must be a list of files, got {files!r}: put it into one.")
    predictor = Predictor(os.fspath(model))
    preprocessing = predictor.preprocessing
    decoding.configure_pillow()
    predictions = []
    for start in range(0, len(files), BATCH):
        images = np.stack(
            [_read_image_file(pathlib.Path(file), preprocessing) for file in files[start : start + BATCH]]
        )
        for row in jax.device_get(jax.nn.softmax(predictor(jax.device_put(images)))).tolist():
            probabilities = dict.fromkeys(predictor.classes, 0.0)
            for name, probability in zip(predictor.classes, row, strict=True):
                probabilities[name] += probability  # ImageNet has two classes called "crane"
            predictions.append(probabilities)
    return predictions


def _read_image_file(path: pathlib.Path, preprocessing: Preprocessing) -> np.ndarray:
    try:
        with decoding.open_file(path.expanduser()) as file:
            return crops.pixels(file, preprocessing)
    except decoding.Unreadable as error:
        raise ValueError(f"{path} {error}.") from error
