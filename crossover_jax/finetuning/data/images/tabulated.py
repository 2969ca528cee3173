"""Collects the labelled images from all tables of a data set."""

import collections
import functools
import os
from collections.abc import Iterator, Mapping, Sequence

from crossover_jax.finetuning.data.images import labels, packed, tables
from crossover_jax.finetuning.data.images.entries import Container, Entry
from crossover_jax.finetuning.data.images.examples import join_few
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.finetuning.data.images.references import File, FileIndex
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import choose_splits, innermost_split

# Files with these extensions usually hold captions or metadata instead of labels.
SELDOM_TABLES = (".txt", ".json")
# A folder with one of these names is a split, even if it holds only one class.
SPLIT_FOLDER_NAMES = ("val", "valid", "validation", "dev", "eval", "evaluation", "test", "testing")
# Metadata files of Hugging Face `datasets`.
DESCRIPTIONS = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")


class Tabulated:
    """Reads all label tables among `files`, and records each image's label and split.

    The caller may still prefer class folders to these tables. Errors are therefore collected instead of raised, in
    `faults`, `remarks` and `asides` by falling severity, and notes go into a separate data report, `account`.
    """

    def __init__(self, root: Folder, files: Sequence[File], roles: Mapping[str, str], encoding: str | None):
        self.account = Account()
        self.faults: list[ValueError] = []  # errors that rule out training on these tables
        self.remarks: list[ValueError] = []  # errors of tables that were expected to have labels, but gave none
        self.asides: list[ValueError] = []  # errors of files that were not expected to have labels
        self.used: list[File] = []
        self.columns: set[str] = set()
        self.label_column = ""
        self.classes: list[str] = []  # in their order, if the tables declare them
        self._roles = roles
        self._of_no_split: list[str] = []  # the names of the tables that name no split
        self._index = FileIndex(root)
        self._rows: dict[tuple[Container, str | int], tuple[str, str | None]] = {}  # label and split of each image
        for folder, file in _find_label_tables(root, files):
            file_account = Account()
            try:
                table = tables.read(folder, file, roles, encoding, file_account)
            except (ValueError, OSError) as error:
                self._note_unreadable(file, ValueError(str(error)))
                continue
            try:
                self._add_table(table, file_account)
            except labels.NoLabels as error:
                (self.asides if labels.split_of_table(table) == "test" else self.remarks).append(error)
            except ValueError as error:
                self.faults.append(error)
        if {"train", None} <= {split for _, split in self._rows.values()}:
            for name in self._of_no_split:
                advice = "to hold it out, pass --eval_data"
                self.account.note("table", "of no split used, beside one for training", name, advice=advice)

    def splits(self) -> dict[str, list[Entry]]:
        """Group the labelled images by split. Those without a split are for training."""
        splits = collections.defaultdict(list)
        unassigned = {container for (container, _), (_, split) in self._rows.items() if split is None}
        names = {name for container in unassigned if isinstance(container, Folder) for name in container.parts}
        split_folders = choose_splits(names - self._class_folders())
        for (container, key), (label, split) in self._rows.items():
            if split is None and isinstance(container, Folder):
                folders = [name for name in container.parts if name != label and name in split_folders]
                split = container.splits.get(str(key)) or innermost_split(folders)
            splits[split or "train"].append(Entry(container, key, label))
        return dict(splits)

    def _class_folders(self) -> set[str]:
        """Return the names of folders that hold a single class, so that test_tube is not mistaken for a split."""
        classes = collections.defaultdict(set)
        for (container, _), (label, _) in self._rows.items():
            if isinstance(container, Folder):
                for name in container.parts:
                    classes[name].add(label)
        return {name for name in classes if len(classes[name]) == 1 and name.lower() not in SPLIT_FOLDER_NAMES}

    def _note_unreadable(self, file: str, error: ValueError) -> None:
        """Record a table's read error, whose severity depends on how likely the file was to hold labels."""
        if file.lower().endswith(SELDOM_TABLES):
            self.asides.append(error)
        elif file.lower().endswith(packed.ENDINGS) or file.startswith("metadata.") or innermost_split([file]):
            self.faults.append(error)
        else:
            self.remarks.append(error)

    def _add_table(self, table: tables.Table, file_account: Account) -> None:
        """Find a table's image, label and split columns, and record its labelled rows."""
        image_column = tables.image_column(table, self._roles, self._index)
        if image_column is None:
            error = ValueError(
                f"{table.name} must have a column with images or with the names of image files, got "
                f"{join_few(table.columns) or 'no rows'}: name the folder that has both the table and the images."
            )
            self.asides.append(error)
            return
        split_columns, splits = labels.read_splits(table, self._roles)
        label_columns, cells, classes = labels.read_labels(table, [image_column, *split_columns], self._roles)
        self._require_one_data_set(table)
        self.account.merge(file_account)
        self.used.append((table.folder, table.file))
        if not any(splits):
            self._of_no_split.append(table.name)
        self.columns.update(table.columns)
        self.label_column = label_columns[0]
        self.classes = list(dict.fromkeys([*self.classes, *classes]))
        tables.note_unused(
            table, [image_column, *split_columns, *label_columns], self.label_column, self._roles, self.account
        )

        images = None
        paths = dict(zip(table.rows, table.cells(image_column), strict=True))
        if table.arrow is not None and image_column in table.arrow.image_columns() and any(cells):
            images = packed.PackedImages(table.arrow, image_column)
            paths = images.paths
        for number, label, split in zip(table.rows, cells, splits, strict=True):
            if not label:
                report = self.account.note if split == "test" else functools.partial(self.account.doubt, "skipped")
                report("row", "left out for want of a label", table.place(number))
            elif images is not None and number not in paths:
                self._rows[images, number] = (label, split)
            else:
                self._add_file(table, number, paths[number], label, split)

    def _add_file(self, table: tables.Table, number: int, path: str, label: str, split: str | None) -> None:
        """Find the image file that a row names, and record its label and split."""
        place = table.place(number)
        files = self._index.find(path, table.folder, split) if path else []
        if len(files) > 1:
            files = [(folder, file) for folder, file in files if label in folder.parts] or files
        if not files:
            self.account.doubt("skipped", "row", "left out for want of the image", f"{place} ({path})")
            return
        if len(files) > 1:
            names = join_few([folder.name_of(file) for folder, file in files])
            raise ValueError(f"{place}: {path} must be one file, got {names}: write its folder and its ending.")
        if earlier := self._rows.get(files[0]):
            earlier_label, earlier_split = earlier
            if earlier_label != label:
                raise ValueError(
                    f"{place}: {path} must have one class, got {earlier_label} and {label}: keep one row, or name one "
                    "table with --data. Several labels and boxes need a task of your own."
                )
            self.account.note("row", "left out as repeating an image", place)
            # An image stays held out if any of its rows holds it out.
            if split is None or earlier_split not in (None, "train"):
                return
        self._rows[files[0]] = (label, split)

    def _require_one_data_set(self, table: tables.Table) -> None:
        """Raise `ValueError` if a table belongs to another subset than the tables read so far.

        The subsets of a Hub data set are sibling folders, so a second shard 00000 of the same split reveals another
        subset.
        """
        start, is_first_shard, _ = table.file.partition("-00000-of-")
        if not is_first_shard or start == "data" or table.folder.splits:
            return
        for folder, file in self.used:
            if folder is not table.folder and file.startswith(f"{start}-00000-of-"):
                raise ValueError(f"the data must be one data set, got {folder.name} and {table.folder.name}: name one.")


def _find_label_tables(root: Folder, files: Sequence[File]) -> Iterator[File]:
    """Yield the tables that may hold labels, skipping captions, sample submissions and caches of `datasets`."""
    files = [(folder, file) for folder, file in files if file.lower().endswith(tables.ENDINGS)]
    if not files:
        return
    stems = {os.path.splitext(file)[0] for folder in root.walk() for file in folder.files}
    for folder, file in files:
        stem, ending = os.path.splitext(file)
        is_caption = ending in SELDOM_TABLES and stem in stems
        is_scratch = file.startswith(("cache-", "~$")) or "submission" in file.lower()
        if not is_caption and not is_scratch and file not in DESCRIPTIONS and (folder.path / file).is_file():
            yield folder, file
