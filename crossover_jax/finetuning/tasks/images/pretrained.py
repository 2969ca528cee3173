"""Finds trained classifiers: ResNets of the Hub or of a folder in its format, and our own exports."""

import pathlib
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from crossover_jax.finetuning.huggingface import hub, resnet, resnet_processor
from crossover_jax.trainer import processes
from crossover_jax.trainer.files.model_files import read_json
from crossover_jax.trainer.files.workdir import METRICS
from crossover_jax.trainer.models.preprocessing import OF_IMAGENET, Preprocessing
from crossover_jax.trainer.models.target import is_planning
from crossover_jax.trainer.tasks import exported_classifier
from crossover_jax.trainer.tasks.classifier import NAMES, SIZE, Classifier, Weights, list_model_options

PyTree = Any
# Options that may change without invalidating trained weights.
CHANGEABLE_OPTIONS = ("dtype", "bn_groups", "norm", "dropout")


def find(name: str, options: Mapping[str, Any]) -> Classifier:
    """Open the trained classifier in the folder `name`, or on the Hub. Weights are fetched when they are read.

    Raises `ValueError`.
    """
    path = hub.model_file(name, hub.CONFIG)
    if path is not None and (path.parent / "checkpoints").is_dir() and (path.parent / METRICS).exists():
        raise ValueError(f"`--model` must be an export, got the run {name}: run `crossover-jax export` on it first.")
    config = {} if path is None else read_json(path)
    if not exported_classifier.is_export(config):
        return _open_hub_resnet(name, config).with_options(name, options, [SIZE, "dtype", "bn_groups", "norm"])
    classifier = exported_classifier.read(hub.model_folder(name, weights=False), config)
    allowed = [option for option in list_model_options(str(classifier.architecture)) if option in CHANGEABLE_OPTIONS]
    if classifier.architecture != "mlp":  # an MLP has weights for each pixel, so its image size is fixed
        allowed.append(SIZE)
    return classifier.with_options(name, options, allowed)


def _open_hub_resnet(name: str, config: Mapping[str, Any]) -> Classifier:
    of_timm = resnet.is_timm_config(config)
    if not of_timm and config.get("model_type") != "resnet":
        raise ValueError(
            f"`--model` must be one of {', '.join(NAMES)}, an export or a ResNet in the format of the Hub, got {name}, "
            f"which has no {hub.CONFIG} with the `model_type` 'resnet'."
        )
    architecture = resnet.parse_architecture(name, config)
    folder = hub.model_folder(name, weights=False)
    if of_timm:
        preprocessing = resnet_processor.read_timm_config(name, config)
    else:
        preprocessing = _read_preprocessing(name, folder / resnet_processor.FILE, architecture.num_channels)

    def read(like: tuple[PyTree, PyTree]) -> tuple[PyTree, PyTree]:
        if is_planning():
            return jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), like)
        return resnet.read_weights(hub.model_folder(name), like, of_timm=of_timm)

    return Classifier(architecture, {}, preprocessing, Weights(resnet.read_class_names(config), read))


def _read_preprocessing(name: str, path: pathlib.Path, channels: int) -> Preprocessing:
    if path.is_file():
        return resnet_processor.read(path, channels)
    processes.say(f"note: {name} has no {path.name}: images are prepared as is usual for ImageNet.")
    return OF_IMAGENET.in_grey() if channels == 1 else OF_IMAGENET
