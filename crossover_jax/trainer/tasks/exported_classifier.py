"""Reads the export of a built-in image classifier, and calls it.

The export has these files:

    model         orbax: nested dicts "params" and "model_state" of numpy arrays
    config.json   the architecture and its options, the names of the classes, and the preprocessing
    README.md     the model card

In the export of a built-in data set, config.json is the config of the run, which names the model and the data set.
"""

import dataclasses
import pathlib
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer import data
from crossover_jax.trainer.files.variables import read_variables
from crossover_jax.trainer.files.workdir import CONFIG
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.tasks.classifier import HEAD, NAMES, Classifier, Weights, list_model_options

PyTree = Any
DEVICE_OPTIONS = ("dtype", "bn_groups")  # these depend on a run's devices, and are dropped on loading
BUILT_IN_CLASSES = {
    "fashion_mnist": "T-shirt/top,Trouser,Pullover,Dress,Coat,Sandal,Shirt,Sneaker,Bag,Ankle boot",
    "mnist": "0,1,2,3,4,5,6,7,8,9",
    "cifar10": "airplane,automobile,bird,cat,deer,dog,frog,horse,ship,truck",
}


def is_export(config: Mapping[str, Any]) -> bool:
    """Return whether a config.json belongs to one of our orbax exports, of any version and model."""
    return "preprocessing" in config or "model.name" in config


def read(folder: pathlib.Path, config: Mapping[str, Any]) -> Classifier:
    """Load the exported classifier that `config` describes. Raises `ValueError` for other models, and for damage."""
    # Without "preprocessing", config.json is the config of a run on a built-in data set.
    description = config if "preprocessing" in config else _describe_built_in(folder, config)
    try:
        name = description["architecture"]
        classes = [str(each) for each in description["classes"]]
        options = {option: value for option, value in description["options"].items() if option not in DEVICE_OPTIONS}
        if options.get("norm") == "frozen":  # freezing BatchNorm was a choice of that run, not part of the model
            del options["norm"]
        fields = description["preprocessing"]
        preprocessing = Preprocessing(**fields | {"mean": tuple(fields["mean"]), "std": tuple(fields["std"])})
        if name not in NAMES or not set(options) <= set(list_model_options(name)):
            raise ValueError(f"this version has no {name} with {options}")
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise ValueError(
            f"{folder / CONFIG} must describe a classifier, got {error!r}: export the run again."
        ) from None
    classifier = Classifier(name, options, preprocessing)

    def read_weights(like: tuple[PyTree, PyTree]) -> tuple[PyTree, PyTree]:
        params, state = read_variables(folder, name, *classifier.shapes(len(classes))[1:])
        # The caller leaves the head out of `like` if it trains a new one.
        if HEAD not in like[0]:
            del params[HEAD]
        return params, state

    return dataclasses.replace(classifier, weights=Weights(classes, read_weights))


def make_preprocessing(dataset: data.Dataset) -> Preprocessing:
    """Return the resizing and normalization with which a named data set is evaluated."""
    height, width, _ = dataset.image_shape
    shorter_side = height if height == width else None
    if dataset.pad is None:  # data sets without padding, such as ImageNet, use `augment.central_crop`
        shorter_side = round(height * 256 / 224)
    return Preprocessing(height=height, width=width, shorter_side=shorter_side, mean=dataset.mean, std=dataset.std)


def _describe_built_in(folder: pathlib.Path, config: Mapping[str, Any]) -> dict[str, Any]:
    """Derive a classifier's architecture, classes and preprocessing from a run's config on built-in data."""
    name = str(config.get("dataset.name"))
    if config.get("task") or name not in (*BUILT_IN_CLASSES, "imagenet2012"):
        raise ValueError(
            f"`--model` must be the export of an image classifier, got {folder}, which was trained on "
            f"{config.get('task') or name}: name another model."
        )
    if name == "imagenet2012":
        import tensorflow_datasets as tfds

        classes = tfds.core.tfds_path("datasets/imagenet2012/labels.txt").read_text().split()
    else:
        classes = BUILT_IN_CLASSES[name].split(",")
    return {
        "architecture": config.get("model.name"),
        "options": read_options(config),
        "classes": classes,
        "preprocessing": dataclasses.asdict(make_preprocessing(data.describe(name))),
    }


def read_options(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the model's options in a run's config, which has dotted keys."""
    prefix = "model.options."
    return {key.removeprefix(prefix): value for key, value in config.items() if key.startswith(prefix)}


class Predictor:
    """A trained classifier as a compiled function. `model` is its name, for messages."""

    def __init__(self, model: str, classifier: Classifier):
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
