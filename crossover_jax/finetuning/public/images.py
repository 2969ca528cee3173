"""Predicts the classes of new images with a trained classifier."""

import os
import pathlib
from collections.abc import Sequence

import jax
import numpy as np

from crossover_jax.finetuning.data.images import crops, decoding
from crossover_jax.finetuning.tasks.images import pretrained
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.tasks.exported_classifier import Predictor

BATCH = 32


def classify(model: str | os.PathLike, files: Sequence[str | os.PathLike]) -> list[dict[str, float]]:
    """Predict the probability of each class for each image file. `model` is an export, or a ResNet of the Hub.

    Images are prepared as in the trainer's evaluation. Raises `ValueError` for a model or a file that cannot be read.
    """
    if isinstance(files, str | os.PathLike):
        raise ValueError(f"`files` must be a list of files, got {files!r}: put it into one.")
    predictor = Predictor(os.fspath(model), pretrained.find(os.fspath(model), {}))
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
