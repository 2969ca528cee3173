"""Finds the training and evaluation images in a tree with one sub-folder per class."""

import dataclasses
import os
from collections.abc import Collection

from crossover_jax.finetuning.data.images.entries import Entry, Files
from crossover_jax.finetuning.data.images.examples import join_few
from crossover_jax.finetuning.data.images.listing import Folder, printable
from crossover_jax.trainer.data.split_names import HELD_OUT, split_of, splits_in
from crossover_jax.trainer.quoting import for_shell

UNNAMED = "all"  # the only split of --eval_data whose folders name none


def find_split_folders(root: Folder, known: Collection[str]) -> tuple[Folder, dict[str, Folder]]:
    """Return the folder with the classes for training, and those for evaluation by split, validation first.

    Raises `ValueError` without two class folders, or one if the class names are already `known`.
    """
    top = _skip_wrappers(root, set(known) - {"train", "training"})
    train = _training_folder(top)
    candidates = _evaluation_folders(top, known or _list_classes(train or top))
    candidates = [folder for folder in candidates if folder is not train]  # train_val is not its own validation split
    if train is None:
        # Without a folder for training, all folders that are not for evaluation are the classes.
        rest = {name: folder for name, folder in top.folders.items() if folder not in candidates}
        train = dataclasses.replace(top, folders=rest)
    train = _skip_wrappers(train, known)
    classes = sorted(set(map(printable, train.folders)))
    if len(classes) < (1 if known else 2):
        raise ValueError(
            "`--data` must have one sub-folder of images for each of at least two classes, as in photos/cat/1.jpg and "
            f"photos/dog/2.jpg, got {train.name} with {join_few(classes) or 'none'}: sort the images into folders, "
            "or name a table of files and labels as --data. For names like cat.1.jpg, pass "
            "--config.dataset.columns=prefix=label."
        )
    return train, _name_splits(candidates, known or classes)


def find_evaluation_folders(root: Folder, classes: Collection[str]) -> dict[str, Folder]:
    """Return by split the folders of --eval_data that have some of the `classes` of training. Raises `ValueError`."""
    folder = _skip_wrappers(root, classes)
    if not folder.folders:
        raise ValueError(
            f"`--eval_data` must have sub-folders with the names of classes, such as {join_few(list(classes))}, got "
            f"{folder.name} with none: sort the images into folders."
        )
    return _name_splits(_evaluation_folders(folder, classes), classes) or {UNNAMED: folder}


def _name_splits(candidates: list[Folder], classes: Collection[str]) -> dict[str, Folder]:
    """Return the class folders' parent in the first of the `candidates` for each split."""
    splits: dict[str, Folder] = {}
    for folder in candidates:
        is_validation = "validation" in splits_in(folder.parts[-1])
        splits.setdefault("validation" if is_validation else "test", _skip_wrappers(folder, classes))
    return splits


def find_classes_with_splits(root: Folder, known: Collection[str]) -> Folder | None:
    """Return the parent of the class folders if each class contains its splits, as in cat/train; otherwise None.

    This also applies if a Hub data set's card assigns the files of the class folders to splits.
    """
    declared = [folder for folder in root.walk() if any(folder.splits.get(file) == "train" for file in folder.files)]
    if len(declared) > 1 and len({folder.parts[:-1] for folder in declared}) == 1:
        return next(folder for folder in root.walk() if declared[-1] in folder.folders.values())
    top = _skip_wrappers(root, known)
    splits = {split_of(name) for folder in top.folders.values() for name in folder.folders}
    if "train" in splits and len(splits) > 1 and None not in splits and not all(map(split_of, top.folders)):
        return top
    return None


def list_labelled_images(parent: Folder) -> Files:
    """Return the images below the sub-folders of `parent`, with the names of those as their classes."""
    entries = []
    for name, class_folder in parent.folders.items():
        label = printable(name)
        for folder in class_folder.walk():
            entries += [Entry(folder, file, label) for file in folder.files]
    return Files(parent.name, os.fspath(parent.path), entries)


def _skip_wrappers(folder: Folder, classes: Collection[str] = ()) -> Folder:
    """Descend through single sub-folders to the classes: unpacking an archive often gives photos/photos/cat."""
    while len(folder.folders) == 1:
        ((name, only),) = folder.folders.items()
        if not only.folders or printable(name) in classes:
            break
        folder = only
    return folder


def _list_classes(folder: Folder) -> list[str]:
    return sorted(set(map(printable, _skip_wrappers(folder).folders)))


def _find_by_split(root: Folder, *splits: str) -> list[Folder]:
    """Return the sub-folders with one of these splits in their names, the shortest name first."""
    names = [name for name in root.folders if set(splits).intersection(splits_in(name))]
    return [root.folders[name] for name in sorted(names, key=len)]


def _training_folder(root: Folder) -> Folder | None:
    """Return the sub-folder for training. None if the sub-folders are classes, of which one may well be "train"."""
    named = _find_by_split(root, "train")
    if not named:
        return None
    eval_folders = _find_by_split(root, *HELD_OUT)
    if eval_folders and len(named) + len(eval_folders) == len(root.folders):
        return named[0]
    if len(_list_classes(named[0])) < 2:
        return None
    if eval_folders and len(root.folders) <= 2 * (len(named) + len(eval_folders)):  # among many, they may be classes
        return named[0]
    if named[0].files:
        return None
    raise ValueError(
        f"`--data` must show whether {named[0].name} is a class or has the classes, got both sub-folders in it and "
        f"others beside it: pass --data={for_shell(named[0].name)} or, if it is a class, "
        f"--config.dataset.columns=folder{len(named[0].parts)}=label."
    )


def _evaluation_folders(root: Folder, classes: Collection[str]) -> list[Folder]:
    """Return the sub-folders for validation, then those for tests.

    Folders without a known class, such as the unlabelled test set of a competition, are left out.
    """
    # Ignore case here, so that a wrongly capitalized class raises an error later instead of being skipped.
    known = {name.casefold() for name in classes}
    labelled = []
    for folder in _find_by_split(root, "validation") + _find_by_split(root, "test"):
        if any(printable(name).casefold() in known for name in _skip_wrappers(folder, classes).folders):
            labelled.append(folder)
    return labelled
