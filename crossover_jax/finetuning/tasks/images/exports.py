"""Exports a classifier: a model from the Hub in the Hub's format, and a built-in one as the core reads it."""

import dataclasses
from collections.abc import Sequence

import orbax.checkpoint as ocp

from crossover_jax.finetuning.huggingface import resnet, resnet_processor
from crossover_jax.finetuning.tasks.images import card
from crossover_jax.trainer.files.model_files import write_json
from crossover_jax.trainer.files.variables import WEIGHTS_FOLDER, to_plain_dicts
from crossover_jax.trainer.files.workdir import CONFIG
from crossover_jax.trainer.task import Trained
from crossover_jax.trainer.tasks.classifier import Classifier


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
        write_json(folder / CONFIG, description)
    (folder / "README.md").write_text(card.text(name, classifier, classes, trained.summary), encoding="utf-8")
