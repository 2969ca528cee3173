"""Writes and reads exported image classifiers.

A model from the Hub is exported in the Hub's format. The export of a built-in model has these files:

    model         orbax: nested dicts "params" and "model_state" of numpy arrays
    config.json   the architecture and its options, the names of the classes, and the preprocessing
    README.md     the model card

In the export of a built-in data set, config.json is the config of the run, which names the model and the data set.
"""

import dataclasses
import pathlib
from collections.abc import Mapping, Sequence
from typing import Any

import orbax.checkpoint as ocp

from crossover_jax.trainer import data
from crossover_jax.trainer.files.variables import WEIGHTS_FOLDER, read_variables, to_plain_dicts
from crossover_jax.trainer.huggingface import hub, resnet, resnet_processor
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.task import Trained
from crossover_jax.trainer.tasks.images import card
from crossover_jax.trainer.tasks.images.classifier import HEAD, NAMES, Classifier, Weights, list_model_options

PyTree = Any
DEVICE_OPTIONS = ("dtype", "bn_groups")  # these depend on a run's devices, and are dropped on loading
BUILT_IN_CLASSES = {
    "fashion_mnist": "T-shirt/top,Trouser,Pullover,Dress,Coat,Sandal,Shirt,Sneaker,Bag,Ankle boot",
    "mnist": "0,1,2,3,4,5,6,7,8,9",
    "cifar10": "airplane,automobile,bird,cat,deer,dog,frog,horse,ship,truck",
}


def write(trained: Trained, *, name: str, classifier: Classifier, classes: Sequence[str]) -> None:
    """Write the files of a classifier that was trained from --model=`name`."""
    folder = trained.folder
    params, state, _ = trained.variables
    if isinstance(classifier.architecture, resnet.Architecture):
        resnet.write(folder, classifier.architecture, classes, (params, state))
        resnet_processor.write(folder, classifier.preprocessing)
    else:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(
                folder.absolute() / WEIGHTS_FOLDER, to_plain_dicts({"params": params, "model_state": state or {}})
            )
        description = {
            "architecture": classifier.architecture,
            "options": dict(classifier.options),
            "classes": list(classes),
            "preprocessing": dataclasses.asdict(classifier.preprocessing),
        }
        hub.write_json(folder / hub.CONFIG, description)
    (folder / "README.md").write_text(card.text(name, classifier, classes, trained.summary), encoding="utf-8")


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
            f"{folder / hub.CONFIG} must describe a classifier, got {error!r}: export the run again."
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
