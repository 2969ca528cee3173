"""Folders with one sub-folder per class: which of them are for training, which for evaluation, and their images."""

import dataclasses
import os
import pathlib
import re
from collections.abc import Collection
from typing import BinaryIO

from crossover_jax.trainer import processes
from crossover_jax.trainer.data.images import decoding
from crossover_jax.trainer.data.images.examples import some
from crossover_jax.trainer.data.images.listing import Folder, printable

# A folder is a split if one of these is a word of its name, as in "train", "Training" and "seg_train".
TRAINING = {"train", "training"}
VALIDATION = {"val", "valid", "validation", "dev", "eval", "evaluation"}
TEST = {"test", "testing"}


@dataclasses.dataclass(frozen=True)
class Files:
    """The image files below the class folders of one folder: a `Source`."""

    name: str
    location: str
    entries: list[tuple[Folder, str, str]]  # the folder, the file's name, its class

    @property
    def classes(self) -> list[str]:
        return sorted({name for _, _, name in self.entries})

    def __len__(self) -> int:
        return len(self.entries)

    def name_of(self, index: int) -> str:
        folder, file, _ = self.entries[index]
        return folder.name_of(file)

    def stamp(self, index: int) -> str:
        path = self._path(index)
        try:
            status = path.stat()
        except OSError:  # `open` says why
            return os.fspath(path)
        return f"{path} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"

    def open(self, index: int) -> tuple[BinaryIO, str]:
        _, _, name = self.entries[index]
        return decoding.open_file(self._path(index)), name

    def _path(self, index: int) -> pathlib.Path:
        folder, file, _ = self.entries[index]
        return folder.path / file


def training_and_evaluation(root: Folder, eval_root: Folder | None) -> tuple[Files, Files | None]:
    """The images of --data for training, and those of its own folder for evaluation, if it has one.

    `eval_root` is --eval_data, which takes the place of that folder and is never trained on. Raises `ValueError`.
    """
    if eval_root is not None:
        _remove(root, eval_root.path.resolve())
    _keep_images("--data", root)
    top = _unwrapped(root)
    train = _training_folder(top)
    candidates = _evaluation_folders(top, _classes(train or top))
    if train is None:
        splits = [folder.path for folder in candidates]
        rest = {name: folder for name, folder in top.folders.items() if folder.path not in splits}
        train = dataclasses.replace(top, folders=rest)
    train = _unwrapped(train)
    classes = _classes(train)
    if len(classes) < 2:
        raise ValueError(
            "`--data` must have one sub-folder of images for each of at least two classes, as in photos/cat/1.jpg and "
            f"photos/dog/2.jpg, got {train.name} with {some(classes) or 'none'}: sort the images into folders."
        )
    if eval_root is not None or not candidates:
        _say_unused(root, [train])
        return _files(train), None
    held = _unwrapped(candidates[0], classes)
    _say_unused(root, [train, held])
    return _files(train), _files(held)


def evaluation(root: Folder, classes: Collection[str]) -> Files:
    """The images of --eval_data, which may lack some of the `classes` of training. Raises `ValueError`."""
    _keep_images("--eval_data", root)
    held = _unwrapped(root, classes)
    if candidates := _evaluation_folders(held, classes):
        held = _unwrapped(candidates[0], classes)
    if not held.folders:
        raise ValueError(
            f"`--eval_data` must have sub-folders with the names of classes, such as {some(list(classes))}, got "
            f"{held.name} with none: sort the images into folders."
        )
    _say_unused(root, [held])
    return _files(held)


def _remove(root: Folder, path: pathlib.Path) -> None:
    for folder in root.walk():
        folder.folders = {name: below for name, below in folder.folders.items() if below.path.resolve() != path}


def _keep_images(flag: str, root: Folder) -> None:
    """Drop all other files, and the folders that have no images then. Says what they were."""
    root.fetch()
    others = []
    for folder in root.walk():
        is_image = {file: decoding.is_image(folder.path / file) for file in folder.files}
        others += [folder.name_of(file) for file in folder.files if not is_image[file]]
        folder.files = [file for file in folder.files if is_image[file]]
    empty = _drop_empty(root)
    if not root.files and not root.folders:
        got = f"only {some(others)} (for text, name a language model with --model)" if others else "no files"
        raise ValueError(f"`{flag}` must hold images in one sub-folder per class, got {root.name} with {got}.")
    if others:
        processes.say(f"files that are not images are passed over ({len(others)}): {some(others)}")
    if empty:
        processes.say(f"folders without images are passed over ({len(empty)}): {some(empty)}")


def _drop_empty(folder: Folder) -> list[str]:
    """Returns the names of the outermost folders that were dropped."""
    dropped = []
    for name, below in list(folder.folders.items()):
        inside = _drop_empty(below)
        if below.files or below.folders:
            dropped += inside
        else:
            dropped.append(folder.folders.pop(name).name)
    return dropped


def _unwrapped(folder: Folder, classes: Collection[str] = ()) -> Folder:
    """The folder that has the classes: unpacking an archive often gives photos/photos/cat."""
    while len(folder.folders) == 1:
        ((name, only),) = folder.folders.items()
        if not only.folders or printable(name) in classes:
            break
        folder = only
    return folder


def _classes(folder: Folder) -> list[str]:
    return sorted(set(map(printable, _unwrapped(folder).folders)))


def _named(root: Folder, words: set[str]) -> list[Folder]:
    """The sub-folders with one of these words in their names, the shortest name first."""
    names = [name for name in root.folders if words & set(re.findall("[a-z]+", name.lower()))]
    return [root.folders[name] for name in sorted(names, key=len)]


def _training_folder(root: Folder) -> Folder | None:
    """The sub-folder for training. None if the sub-folders are classes, of which one may well be "train"."""
    named = _named(root, TRAINING)
    if not named:
        return None
    others = _named(root, VALIDATION | TEST)
    if others and len(named) + len(others) == len(root.folders):
        return named[0]
    if len(_classes(named[0])) < 2:
        return None
    if others:
        return named[0]
    if named[0].files:
        return None
    raise ValueError(
        f"`--data` must show whether {named[0].name} is a class or has the classes, got both sub-folders in it and "
        f"others beside it: pass --data={named[0].name} or, if it is a class, rename it."
    )


def _evaluation_folders(root: Folder, classes: Collection[str]) -> list[Folder]:
    """The sub-folders for validation, then those for tests. Those of competitions have no classes, and are left out."""
    known = {name.casefold() for name in classes}  # a class in other letters is refused later, not passed over here
    found = []
    for folder in _named(root, VALIDATION) + _named(root, TEST):
        if any(printable(name).casefold() in known for name in _unwrapped(folder, classes).folders):
            found.append(folder)
    return found


def _say_unused(root: Folder, splits: list[Folder]) -> None:
    """Name the images that lie in no class of these splits."""
    used = {below.path for split in splits for of_class in split.folders.values() for below in of_class.walk()}
    unused = [folder.name_of(file) for folder in root.walk() if folder.path not in used for file in folder.files]
    if unused:
        processes.say(f"images in no class of training or evaluation are passed over ({len(unused)}): {some(unused)}")


def _files(root: Folder) -> Files:
    entries = []
    for name, of_class in root.folders.items():
        label = printable(name)
        for folder in of_class.walk():
            entries += [(folder, file, label) for file in folder.files]
    return Files(root.name, os.fspath(root.path), entries)
