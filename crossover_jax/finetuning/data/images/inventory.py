"""Separates the images below --data from other files, and reports all files that were not used."""

import collections
import pathlib
from collections.abc import Collection, Sequence

from crossover_jax.finetuning.data.file_kinds import FEW_FILES, is_binary
from crossover_jax.finetuning.data.images import decoding
from crossover_jax.finetuning.data.images.entries import Entry
from crossover_jax.finetuning.data.images.examples import MAX_NAMES, join_few
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.finetuning.data.images.references import File
from crossover_jax.finetuning.data.images.tables import ENDINGS as TABLE_ENDINGS
from crossover_jax.trainer import processes
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import HELD_OUT, choose_splits, innermost_split

ARCHIVES = (".zip", ".tar", ".tgz", ".tar.gz", ".tar.xz", ".tar.bz2", ".7z", ".rar")
ARRAYS = ("-ubyte", "-ubyte.gz", "data_batch_1", ".npy", ".npz", ".mat", ".h5", ".pt", ".pkl", ".lance")


class Inventory:
    """Moves all files that are not images from the listing `root` to `others`.

    `without`, the file or folder of --eval_data, is removed from the listing first.
    """

    def __init__(self, root: Folder, without: pathlib.Path | None = None):
        self.root = root
        self.others: list[File] = []
        if without is not None:
            _remove_from_listing(root, without)
        root.fetch()
        self._hidden = [folder.name_of(name) for folder in root.walk() for name in folder.hidden]
        for folder in root.walk():
            is_image = {file: decoding.is_image(folder.path / file) for file in folder.files}
            self.others += [(folder, file) for file in folder.files if not is_image[file]]
            folder.files = [file for file in folder.files if is_image[file]]
        self._empty = _drop_empty(root)

    def require_images(self, flag: str) -> None:
        if self.root.files or self.root.folders:
            return
        names = [folder.name_of(file) for folder, file in self.others]
        got = f"only {join_few(names)} ({advice_for(names)})" if names else "no files"
        raise ValueError(f"`{flag}` must hold images in one sub-folder per class, got {self.root.name} with {got}.")

    def note_unused(self, entries: Sequence[Entry], tables: Collection[File], account: Account) -> None:
        """Report all files and folders other than these images and tables."""
        used = {*tables, *((entry.container, entry.key) for entry in entries)}
        others = [folder.name_of(file) for folder, file in self.others if (folder, file) not in used]
        with_tables = {parent for folder, _ in tables for parent in (folder.path, *folder.path.parents)}
        images = [(folder, file) for folder in self.root.walk() for file in folder.files if (folder, file) not in used]
        _report_skipped("files that are not images", others)
        _report_skipped("hidden files and folders", self._hidden)
        _report_skipped(
            "folders without images", [folder.name for folder in self._empty if folder.path not in with_tables]
        )
        _report_skipped(
            "images in no class of training or evaluation", [folder.name_of(file) for folder, file in images]
        )
        unpacked = {folder.path.name for folder in self.root.walk()}
        for name in others:
            if name.lower().endswith(ARCHIVES) and pathlib.PurePath(name).name.partition(".")[0] not in unpacked:
                account.doubt("unread", "archive", "not read", name, advice="unpack what should be trained on")
        if self.root.table is None:
            self._count_lost(images, entries, tables, account)

    def _count_lost(
        self, images: Sequence[File], entries: Sequence[Entry], tables: Collection[File], account: Account
    ) -> None:
        """Count the unused `images`, and the files in formats that are not read, unless a split's name explains it."""
        table_names = [pathlib.PurePath(file).stem for _, file in tables]
        splits = choose_splits([*table_names, *(name for folder in self.root.walk() for name in folder.parts[-1:])])

        def is_for_training(folder: Folder) -> bool:
            return innermost_split(name for name in folder.parts if name in splits) not in HELD_OUT

        lost = [(folder, file) for folder, file in images if is_for_training(folder)]
        containers = {entry.container for entry in entries}
        for folder, file in lost:
            if folder in containers or len(lost) > FEW_FILES:  # a few are a cover, and samples
                account.doubt("skipped", "image", "neither trained nor evaluated on", folder.name_of(file))
        # A binary file that is named like no image is no mask or caption, and so may be an image itself.
        stems = {file.partition(".")[0] for folder in self.root.walk() for file in folder.files}
        by_suffix = collections.defaultdict(list)
        for folder, file in self.others:
            is_known = file.lower().endswith(ARCHIVES + TABLE_ENDINGS) or file.partition(".")[0] in stems
            if not is_known and is_for_training(folder) and is_binary(folder.path / file):
                by_suffix[pathlib.PurePath(file).suffix.lower()].append(folder.name_of(file))
        for suffix, names in by_suffix.items():
            if len(names) > FEW_FILES:
                fate = f"in a format that is not read ({suffix or 'no suffix'})"
                advice = "if they are images, convert them to JPEG or PNG"
                account.doubt("skipped", "image", fate, names[0], count=len(names), advice=advice)


def advice_for(names: Sequence[str]) -> str:
    """Return advice for an error about files that are neither images nor tables."""
    if any(name.lower().endswith(ARRAYS) for name in names):
        return "arrays need a task of your own; `crossover-jax prepare` reads those of MNIST and CIFAR-10"
    if any(name.lower().endswith(ARCHIVES) for name in names):
        return "archives are not read: unpack them into a folder"
    return "for text, name a language model with --model"


def _report_skipped(what: str, names: Sequence[str]) -> None:
    if names:
        processes.say(f"{what} are passed over ({len(names)}): {join_few(names)}")
    if len(names) > MAX_NAMES:
        processes.say(f"also passed over: {', '.join(names[MAX_NAMES:])}", shown=False)


def _remove_from_listing(root: Folder, path: pathlib.Path) -> None:
    real = path.resolve()
    for folder in root.walk():
        folder.folders = {name: below for name, below in folder.folders.items() if below.path.resolve() != real}
        if path.name in folder.files and path.name != root.table and (folder.path / path.name).resolve() == real:
            folder.files.remove(path.name)


def _drop_empty(folder: Folder) -> list[Folder]:
    """Remove empty sub-folders from the listing, and return the outermost ones."""
    dropped = []
    for name, below in list(folder.folders.items()):
        inside = _drop_empty(below)
        if below.files or below.folders:
            dropped += inside
        else:
            dropped.append(folder.folders.pop(name))
    return dropped
