"""Selects the splits of an image data set for training and for evaluation."""

import collections
import functools
import pathlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from crossover_jax.finetuning.data.images import layouts
from crossover_jax.finetuning.data.images.entries import Files
from crossover_jax.finetuning.data.images.examples import Source
from crossover_jax.finetuning.data.images.inventory import Inventory
from crossover_jax.finetuning.data.images.layouts import Layout, Reading
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import HELD_OUT, innermost_split, split_of

if TYPE_CHECKING:
    from crossover_jax.finetuning.data.images.prepared import Prepared


class Selection(NamedTuple):
    train: Source
    evaluation: Source | None
    classes: list[str]
    shape: tuple[int | None, ...] = (None, None, None)


def select_splits(
    root: Folder,
    reading: Reading,
    account: Account,
    *,
    train_split: str | None,
    eval_split: str | None,
    eval_data: pathlib.Path | None,
) -> Selection:
    """Select the training split of --data and, unless there is `eval_data`, its evaluation split.

    Raises `ValueError`.
    """
    if dataset := _find_tfds_dataset(root, reading):
        train = dataset.split("train_split", train_split or "train")
        records = None
        if eval_data is None and eval_split is None:
            records = dataset.evaluation(train_split or "")
        elif eval_data is None and eval_split is not None:
            records = dataset.split("eval_split", eval_split)
        dataset.note_unused([train] if records is None else [train, records], account)
        return Selection(train, records, dataset.classes, dataset.shape)

    inventory = Inventory(root, without=eval_data)
    layout = layouts.read(inventory, reading, account)
    if train_split is not None:
        train_files = _get_named_split(layout, "train_split", train_split, root)
    elif "train" in layout.splits:
        train_files = layout.splits["train"]
    elif len(layout.splits) == 1:
        ((name, train_files),) = layout.splits.items()
        account.note("image", f"of the split `{name}` trained on, as it is the only one", None, count=len(train_files))
    else:
        train_files = _get_named_split(layout, "train_split", "train", root)
    eval_files = None
    if eval_data is None and eval_split is None:
        eval_files = _choose_evaluation_split(
            {name: other for name, other in layout.splits.items() if other is not train_files}
        )
    elif eval_data is None and eval_split is not None:
        eval_files = _get_named_split(layout, "eval_split", eval_split, root)
    _report_unused_files(inventory, layout, [train_files] if eval_files is None else [train_files, eval_files], account)
    _note_names_of_splits(train_files, account)

    classes = train_files.classes
    if layout.tables and all(name.isdecimal() for name in classes):
        classes.sort(key=int)
    return Selection(train_files, eval_files, list(dict.fromkeys([*layout.classes, *classes])))


def select_eval_data(root: Folder, reading: Reading, account: Account, *, eval_split: str | None) -> Source:
    """Return the images of --eval_data: its split for evaluation, if it has one, or else all. Raises `ValueError`."""
    if dataset := _find_tfds_dataset(root, reading):
        if eval_split is None:
            records = dataset.evaluation() or dataset.split("eval_split", "all")
        else:
            records = dataset.split("eval_split", eval_split)
        dataset.note_unused([records], account)
        return records

    inventory = Inventory(root)
    layout = layouts.read(inventory, reading, account)
    # Data that name no held-out split are the test data that the user means.
    is_unnamed = len(layout.splits) == 1 and layout.splits.keys().isdisjoint(HELD_OUT)
    if eval_split is not None and not (is_unnamed and eval_split == "test"):
        eval_files = _get_named_split(layout, "eval_split", eval_split, root)
    elif len(layout.splits) == 1:
        (eval_files,) = layout.splits.values()
    else:
        eval_files = _choose_evaluation_split(layout.splits) or _get_named_split(
            layout, "eval_split", "validation", root
        )
    _report_unused_files(inventory, layout, [eval_files], account)
    return eval_files


def _find_tfds_dataset(root: Folder, reading: Reading) -> "Prepared | None":
    if not any("features.json" in folder.files for folder in root.walk()):
        return None
    from crossover_jax.finetuning.data.images import prepared  # it imports TFDS, which takes seconds

    return prepared.find(reading.flag, root, reading.roles)


def _choose_evaluation_split(splits: Mapping[str, Files]) -> Files | None:
    return splits.get("validation") or splits.get("test")


def _get_named_split(layout: Layout, key: str, split: str, root: Folder) -> Files:
    """Return the split that the config's `key` names."""
    name = split.removesuffix("[:]")
    if name not in layout.splits and name.isalpha():
        name = split_of(name) or name
    if name not in layout.splits:
        raise ValueError(
            f"`config.dataset.{key}` must be one of the labelled splits of {root.name}, {', '.join(layout.splits)}, "
            f"got {split!r}: name a whole one."
        )
    return layout.splits[name]


def _note_names_of_splits(train: Files, account: Account) -> None:
    """Report the images for training that lie in a folder whose name suggests evaluation, and is not their class."""
    for (container, label), count in collections.Counter(
        (each.container, each.label) for each in train.entries
    ).items():
        if (
            isinstance(container, Folder)
            and innermost_split(name for name in container.parts if name != label) in HELD_OUT
        ):
            advice = "to hold it out, pass --eval_data"
            account.note("image", "trained on despite the name", container.name, count=count, advice=advice)


def _report_unused_files(inventory: Inventory, layout: Layout, used: list[Files], account: Account) -> None:
    for name, files in layout.splits.items():
        if not any(files is chosen for chosen in used):
            report = account.note if split_of(name) else functools.partial(account.doubt, "unread")
            report("image", f"of the unused split `{name}`", files.name_of(0), count=len(files))
    labelled = [entry for files in layout.splits.values() for entry in files.entries]
    inventory.note_unused(labelled, layout.tables, account)
