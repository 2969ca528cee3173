"""From --data and --eval_data to the images for training and for evaluation."""

import collections
import os
from typing import NamedTuple

import numpy as np

from crossover_jax.trainer import processes
from crossover_jax.trainer.data.host import available_cores
from crossover_jax.trainer.data.images import decoding, folders, prepared
from crossover_jax.trainer.data.images.examples import Examples, Source, hold_out, readable, some
from crossover_jax.trainer.data.images.listing import Folder, listed


class Labelled(NamedTuple):
    """A data set for image classification."""

    train: Examples
    evaluation: Examples
    classes: list[str]
    shape: tuple[int | None, ...]  # (height, width, channels) of all images; None where no metadata say it


def load(
    data: str | os.PathLike,
    eval_data: str | os.PathLike | None = None,
    *,
    held_out: float,
    train_split: str | None = None,
    eval_split: str | None = None,
    num_threads: int | None = None,
) -> Labelled:
    """The readable images of a folder with one sub-folder per class, or of a data set that TFDS has prepared.

    Evaluation is on `eval_data`, else on the data's own folder or split for it, else on the fraction `held_out` of each
    class. The splits are those of TFDS; None chooses by their names. Nothing is written but to `cache.folder()`. Says
    what it found and what it skipped, and raises `ValueError` if that is not enough to train on.
    """
    decoding.configure_pillow()
    root = listed("--data", data)
    eval_root = None if eval_data is None else listed("--eval_data", eval_data)
    dataset = prepared.find("--data", root)
    if dataset is None:
        _require_unset("train_split", train_split, root)
        train_source, eval_source = folders.training_and_evaluation(root, eval_root)
        classes = train_source.classes
        shape = (None, None, None)
    else:
        train_source = dataset.split("train_split", train_split or "train")
        eval_source = dataset.evaluation(train_split or "")
        classes = dataset.classes
        shape = dataset.shape
    if eval_root is not None:
        eval_source = _given_evaluation(eval_root, eval_split, classes)
    elif dataset is None:
        _require_unset("eval_split", eval_split, root)
    elif eval_split is not None:
        eval_source = dataset.split("eval_split", eval_split)

    num_threads = num_threads or available_cores()
    train = readable(train_source, num_threads)
    if dataset is None:
        _require_each_class(train, classes)
    if eval_source is None:
        train, evaluation = hold_out(train, held_out)
    else:
        evaluation = readable(eval_source, num_threads)
        _require_known_classes(evaluation, classes)
    _describe(train, evaluation, classes)
    return Labelled(train, evaluation, classes, shape)


def _given_evaluation(root: Folder, eval_split: str | None, classes: list[str]) -> Source:
    dataset = prepared.find("--eval_data", root)
    if dataset is None:
        _require_unset("eval_split", eval_split, root)
        return folders.evaluation(root, classes)
    if eval_split is not None:
        return dataset.split("eval_split", eval_split)
    return dataset.evaluation() or dataset.split("eval_split", "all")


def _require_unset(key: str, split: str | None, root: Folder) -> None:
    if split is not None:
        raise ValueError(
            f"`config.dataset.{key}` must be left out for the image files of {root.name}, got {split!r}: it selects "
            "from a data set of TFDS. Name folders with --data and --eval_data."
        )


def _require_each_class(train: Examples, classes: list[str]) -> None:
    """A model that silently lacks a class is not the model that was asked for."""
    if lost := sorted(set(classes) - set(train.classes)):
        raise ValueError(
            f"each class of {train.source.name} must have an image that can be read, got none for {some(lost)}: "
            "convert or replace the files, or remove the folder."
        )


def _require_known_classes(evaluation: Examples, classes: list[str]) -> None:
    if unknown := sorted(set(evaluation.classes) - set(classes)):
        raise ValueError(
            f"the classes of {evaluation.source.name} must be among those of training, {some(classes)}, got "
            f"{some(unknown)}: rename or remove these folders."
        )


def _describe(train: Examples, evaluation: Examples, classes: list[str]) -> None:
    counts = collections.Counter(train.classes)
    origin = "held out" if evaluation.source is train.source else f"of {evaluation.source.name}"
    processes.say(
        f"{len(train)} images of {train.source.name} for training, {len(evaluation)} {origin} for evaluation; "
        f"{len(classes)} classes: {some([f'{name} ({counts[name]})' for name in classes])}"
    )
    _warn_of_copies(train, evaluation)


def _warn_of_copies(train: Examples, evaluation: Examples) -> None:
    first: dict[int, int] = {}
    conflicts = []
    for place, content in enumerate(train.hashes.tolist()):
        if train.classes[first.setdefault(content, place)] != train.classes[place]:
            conflicts.append((first[content], place))
    if conflicts:
        one, other = (train.source.name_of(int(train.indices[place])) for place in conflicts[0])
        processes.say(f"WARNING: {len(conflicts)} images are also in another class, such as {one} and {other}.")
    seen = evaluation.select(np.isin(evaluation.hashes, train.hashes))
    if len(seen):
        processes.say(
            f"WARNING: {len(seen)} of the {len(evaluation)} images for evaluation are also trained on, such as "
            f"{seen.source.name_of(int(seen.indices[0]))}: the accuracy will not be that on new images."
        )
