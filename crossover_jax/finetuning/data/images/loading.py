"""Loads the training and evaluation images of --data and --eval_data."""

import collections
import dataclasses
import json
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.finetuning.data import hub_datasets
from crossover_jax.finetuning.data.images import decoding, doubts, selection, tables
from crossover_jax.finetuning.data.images.entries import Files
from crossover_jax.finetuning.data.images.examples import Examples, find_readable, hold_out, join_few
from crossover_jax.finetuning.data.images.layouts import Reading
from crossover_jax.finetuning.data.images.listing import printable
from crossover_jax.finetuning.data.images.locations import open_location
from crossover_jax.finetuning.data.images.pixel_range import PixelRange, check_detail, fit
from crossover_jax.trainer import processes
from crossover_jax.trainer.data import acceptance, column_roles
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.host import available_cores


class Labelled(NamedTuple):
    """A data set for image classification."""

    train: Examples
    evaluation: Examples
    classes: list[str]
    shape: tuple[int | None, ...]  # (height, width, channels) of all images; None where no metadata say it
    origin: str  # of the images for evaluation


def load(
    data: str | os.PathLike,
    eval_data: str | os.PathLike | None = None,
    *,
    held_out: float,
    is_held_out_given: bool = False,
    train_split: str | None = None,
    eval_split: str | None = None,
    num_threads: int | None = None,
    columns: str | None = None,
    accept: str | None = None,
    classes: Sequence[str] = (),
    encoding: str | None = None,
    revision: str | None = None,
) -> Labelled:
    """Return the readable images of a data set, with their classes.

    Prints a summary and the data report, and writes only to the caches. Raises `ValueError` if the images are not
    enough to train on, and for doubts that are not accepted.

    Args:
      data: class folders, images with a table of labels, Parquet or Arrow with images, or a prepared set of TFDS.
      eval_data: the same, for evaluation. None: the data's own split for it, or else a part that is held out.
      held_out: the fraction of each class to hold out if there are no evaluation data.
      is_held_out_given: whether the user has set `held_out`, and so gets a warning if it has no effect.
      train_split: the split to train on. None chooses by their names.
      eval_split: the same, for evaluation. Data that lack it are refused.
      num_threads: the number of threads that check the images. None: one for each core.
      columns: the roles of columns, as "breed=label".
      accept: the kinds of doubt in the data report that the user accepts, as "skipped,unread".
      classes: all classes in their order, of which the data may lack some. By default those of the data.
      encoding: the text encoding of tables that are not Unicode.
      revision: the commit of a Hub data set.
    """
    decoding.configure_pillow()
    account = Account()
    reading = Reading("--data", _parse_column_roles(columns), classes, encoding, eval_split is not None)
    root = open_location("--data", data, revision, account)
    eval_root = None
    eval_path = None
    if eval_data is not None:
        eval_revision = hub_datasets.revision_for(os.fspath(eval_data), os.fspath(data), revision)
        eval_root = open_location("--eval_data", eval_data, eval_revision, account)
        eval_path = eval_root.path / (eval_root.table or "")
    selected = selection.select_splits(
        root, reading, account, train_split=train_split, eval_split=eval_split, eval_data=eval_path
    )
    are_classes_given = bool(classes)
    classes = list(classes or selected.classes)
    eval_source = selected.evaluation
    if eval_root is not None:
        reading = dataclasses.replace(reading, flag="--eval_data", classes=classes)
        eval_source = selection.select_eval_data(eval_root, reading, account, eval_split=eval_split)
    if isinstance(selected.train, Files) and not are_classes_given:
        counts = collections.Counter(entry.label for entry in selected.train.entries)
        doubts.check_class_names(counts, account, {printable(folder.path.name) for folder in root.walk()})
    _print_report(account)
    if is_held_out_given and eval_source is not None and eval_root is None:
        processes.say(
            f"WARNING: --config.dataset.held_out={held_out} has no effect: --data has its own part for evaluation."
        )

    num_threads = num_threads or available_cores()
    of_train, of_eval = Account(), Account()
    train = find_readable(selected.train, num_threads, of_train)
    if isinstance(selected.train, Files):
        _require_each_class(train, selected.train.classes)
    _require_classes_of_run(selected.train.name, train.classes.tolist(), classes)
    _check_conflicts(train, of_train)
    if eval_source is None:
        train, evaluation = hold_out(train, held_out)
    else:
        evaluation = find_readable(eval_source, num_threads, of_eval)
        _require_known_classes(evaluation, classes)
    sizes = len(selected.train), 0 if eval_source is None else len(eval_source)
    _print_report(of_train, {"image": sizes[0]})
    _print_report(of_eval, {"image": sizes[1]})
    acceptance.require(
        (account, dict.fromkeys(("image", "row"), sum(sizes) + _count_left_out(account))),
        (of_train, {"image": sizes[0]}),
        (of_eval, {"image": sizes[1]}),
        accept=accept,
        roles=reading.roles,
    )
    is_same = evaluation.source.location == train.source.location or (
        eval_root is not None and eval_root.path == root.path
    )
    is_same = is_same and bool(np.isin(train.hashes, evaluation.hashes).all())
    train, evaluation = _separate(train, evaluation, accept, is_same=is_same)
    _print_summary(train, evaluation, classes)
    origin = f"a held-out part of {train.source.name}" if eval_source is None else eval_source.name
    return Labelled(train, evaluation, classes, selected.shape, origin)


def choose_pixel_range(
    data: Labelled, given: PixelRange | None, of_model: PixelRange | None, accept: str | None = None
) -> PixelRange | None:
    """Return the `given` black and white levels, or fit them. Raises `ValueError` if fitted ones lose detail."""
    pixel_range = given or fit(data.train.extents.values(), of_model)
    if not data.train.extents and pixel_range is None:
        pixel_range = fit(data.evaluation.extents.values())
    if pixel_range is None:
        return None
    account = Account()
    for examples in (data.train, data.evaluation):
        for index in sorted(examples.extents.keys() & set(examples.indices.tolist())):
            check_detail(examples.source.name_of(index), examples.extents[index], pixel_range, account)
    _print_report(account)
    if given is None:
        acceptance.require((account, {"image": len(data.train) + len(data.evaluation)}), accept=accept)
    return pixel_range


def parse_classes(setting: str) -> list[str]:
    """Parse `config.dataset.classes`: names with commas, or a JSON list. Raises `ValueError`.

    >>> parse_classes("cat, dog"), parse_classes('["a, b", 7]')
    (['cat', 'dog'], ['a, b', '7'])
    """
    if setting.lstrip().startswith("["):
        try:
            names = [str(name) for name in json.loads(setting)]
        except ValueError:
            names = []
    else:
        names = list(dict.fromkeys(printable(name.strip()) for name in setting.split(",")))
    if len(set(names)) < 2 or not all(names):
        raise ValueError(
            f"`config.dataset.classes` must name two classes or more, got {setting!r}: write cat,dog or a JSON list."
        )
    return names


def _parse_column_roles(columns: str | None) -> dict[str, str]:
    roles = column_roles.parse(columns, tables.ROLES)
    for role in tables.ROLES:
        if len(named := tables.find_assigned(role, roles, roles)) > 1:
            raise ValueError(f"`config.dataset.columns` must name one {role}, got {', '.join(named)}: keep one.")
    return roles


def _print_report(account: Account, totals: Mapping[str, int] | None = None) -> None:
    for line in account.lines(totals):
        processes.say(line)


def _count_left_out(account: Account) -> int:
    lost = [entry for entry in account if entry.accepted_by in ("skipped", "unread")]
    return sum(entry.count for entry in lost if entry.unit in ("image", "row"))


def _require_classes_of_run(name: str, labels: Sequence[str], classes: list[str]) -> None:
    """Raise `ValueError` for fewer than two classes, or for labels that are not among them."""
    if len(classes) < 2:
        raise ValueError(
            f"`--data` must have at least two classes, got {name} with {join_few(classes)}: add images, or choose "
            "other labels with --config.dataset.columns."
        )
    if unknown := sorted(set(labels) - set(classes)):
        raise ValueError(
            f"the classes of {name} must be among those of the run, {join_few(classes)}, got {join_few(unknown)}: "
            "rename or remove them, or begin a run with all classes in --config.dataset.classes."
        )


def _require_each_class(train: Examples, classes: list[str]) -> None:
    """Raise `ValueError` if a class has no readable image, so that the model does not silently lack it."""
    if lost := sorted(set(classes) - set(train.classes)):
        raise ValueError(
            f"each class of {train.source.name} must have an image that can be read, got none for {join_few(lost)}: "
            "convert or replace the files, or remove the folder."
        )


def _require_known_classes(evaluation: Examples, classes: list[str]) -> None:
    if unknown := sorted(set(evaluation.classes) - set(classes)):
        raise ValueError(
            f"the classes of {evaluation.source.name} must be among those of training, {join_few(classes)}, got "
            f"{join_few(unknown)}: rename or remove them."
        )


def _print_summary(train: Examples, evaluation: Examples, classes: list[str]) -> None:
    counts = collections.Counter(train.classes)
    origin = "held out" if evaluation.source is train.source else f"of {evaluation.source.name}"
    processes.say(
        f"{len(train)} images of {train.source.name} for training, {len(evaluation)} {origin} for evaluation; "
        f"{len(classes)} classes: {join_few([f'{name} ({counts[name]})' for name in classes])}"
    )
    if absent := [name for name in classes if not counts[name]]:
        processes.say(f"classes without an image for training ({len(absent)}): {join_few(absent)}")


def _check_conflicts(train: Examples, account: Account) -> None:
    """Record a doubt for the images that are in two classes."""
    first_index: dict[int, int] = {}
    conflicts = []
    for index, digest in enumerate(train.hashes.tolist()):
        if train.classes[first_index.setdefault(digest, index)] != train.classes[index]:
            conflicts.append((first_index[digest], index))
    if conflicts:
        one, other = (train.source.name_of(int(train.indices[index])) for index in conflicts[0])
        fate = f"also in another class, such as {one} and {other}"
        account.doubt("labels", "image", fate, None, count=len(conflicts), advice="keep each in one class")


def _separate(train: Examples, evaluation: Examples, accept: str | None, *, is_same: bool) -> tuple[Examples, Examples]:
    """Leave the images that both sides have out of training or, if the user keeps them there, out of evaluation.

    `is_same` says that the user has asked for scores on the training data themselves.
    """
    is_trained = np.isin(evaluation.hashes, train.hashes)
    if not is_trained.any():
        return train, evaluation
    example = evaluation.source.name_of(int(evaluation.indices[is_trained][0]))
    if is_same or acceptance.COPIES in acceptance.parse(accept):
        if is_same or is_trained.all():
            processes.say(
                "WARNING: the images for evaluation are also trained on: the accuracy will not be that on new ones."
            )
            return train, evaluation
        processes.say(
            f"{is_trained.sum()} images are left out of evaluation, as they are also trained on, such as {example}"
        )
        return train, evaluation.select(~is_trained)
    rest = train.select(~np.isin(train.hashes, evaluation.hashes))
    if lost := sorted(set(train.classes) - set(rest.classes)):
        raise ValueError(
            f"each class of {train.source.name} must have an image that is not also held out, as {example} is, got "
            f"none for {join_few(lost)}: hold out other images, or pass {acceptance.as_flag(accept, acceptance.COPIES)}"
        )
    processes.say(
        f"{len(train) - len(rest)} images are left out of training, as they are also held out, such as {example}"
    )
    return rest, evaluation
