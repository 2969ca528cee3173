"""Decides where the labels of a data set are: in the names of its folders, in other parts of paths, or in tables.

`read` follows the user's column roles if there are any. Otherwise it tries class folders first, and uses tables if that
fails or if `_should_prefer_tables` says so. `Tabulated` explains the three lists of table errors.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crossover_jax.finetuning.data.images import doubts, folders, path_columns, tables
from crossover_jax.finetuning.data.images.entries import Entry, Files
from crossover_jax.finetuning.data.images.examples import join_few
from crossover_jax.finetuning.data.images.inventory import Inventory
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.finetuning.data.images.references import File
from crossover_jax.finetuning.data.images.tabulated import Tabulated
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.column_roles import IGNORE, as_flag, normalize_name

FOLDERS_PREVAIL = "not used, so that the folders are the classes"


@dataclasses.dataclass(frozen=True)
class Reading:
    """How the user wants the data to be read."""

    flag: str  # "--data" or "--eval_data"
    roles: Mapping[str, str]  # by column
    classes: Sequence[str]  # if they are known already
    encoding: str | None
    lists_all_splits: bool = False  # of class folders; otherwise only the first for evaluation is listed


class Layout(NamedTuple):
    """The labelled images of each split, and where their labels came from."""

    splits: dict[str, Files]  # the usual ones are called "train", "validation" and "test"
    depth: int | None = None  # the depth of the class folders; None unless they were detected as the labels
    tables: Sequence[File] = ()
    classes: Sequence[str] = ()  # in their order, if the data declare them


def read(inventory: Inventory, reading: Reading, account: Account) -> Layout:
    """Return the labelled images by split.

    Raises `ValueError` if there are none, or if the folders and a table disagree on the labels.
    """
    root = inventory.root
    label_columns = [column for column, role in reading.roles.items() if role == "label"]
    if label_columns and path_columns.is_path_column(label_columns[0]) and root.table is None:
        inventory.require_images(reading.flag)
        _require_columns(reading, [column for column in reading.roles if path_columns.is_path_column(column)], root)
        return _label_by_paths(root, reading)

    tabulated = Tabulated(root, inventory.others, reading.roles, reading.encoding)
    has_roles = reading.flag == "--data" and bool(set(reading.roles.values()) - {IGNORE})
    if root.table is not None or (tabulated.used and (has_roles or label_columns)):
        return _label_by_tables(root, tabulated, reading, account)
    # The user has not said where the labels are. Try the folders, and report on them only if they are chosen.
    folder_account = Account()
    try:
        layout = _label_by_folders(inventory, reading, folder_account)
    except ValueError as error:
        if tabulated.used or tabulated.faults:
            return _label_by_tables(root, tabulated, reading, account)
        # A table that was probably meant to have the labels is the likelier cause.
        causes = [tabulated.remarks[0], error] if tabulated.remarks else [error, *tabulated.asides[:1]]
        raise ValueError(" Or: ".join(map(str, causes))) from None
    if _should_prefer_tables(tabulated, layout, account):
        return _label_by_tables(root, tabulated, reading, account)
    if has_roles and (errors := tabulated.faults + tabulated.remarks):
        raise errors[0]
    _require_columns(reading, [], root)
    account.merge(folder_account)
    for error in tabulated.faults:
        account.doubt("unread", "table", FOLDERS_PREVAIL, str(error))
    for error in tabulated.remarks:
        account.note("table", f"without labels {FOLDERS_PREVAIL}", str(error))
    return layout


def _label_by_folders(inventory: Inventory, reading: Reading, account: Account) -> Layout:
    root = inventory.root
    inventory.require_images(reading.flag)
    if (parent := folders.find_classes_with_splits(root, reading.classes)) is not None:
        depth = len(parent.parts) + 1
        layout = _label_by_paths(root, dataclasses.replace(reading, roles={f"folder{depth}": "label"}))
    elif reading.flag == "--eval_data":
        held = folders.find_evaluation_folders(root, reading.classes)
        parent, layout = next(iter(held.values())), Layout(_list_held_out(held, reading))
    else:
        parent, held = folders.find_split_folders(root, reading.classes)
        layout = Layout({"train": folders.list_labelled_images(parent), **_list_held_out(held, reading)})
        if not held:
            doubts.check_file_names(parent, account)
    if not reading.classes:
        doubts.check_class_folders(parent, account)
    return layout._replace(depth=len(parent.parts) + 1)


def _list_held_out(held: Mapping[str, Folder], reading: Reading) -> dict[str, Files]:
    splits = list(held) if reading.lists_all_splits else list(held)[:1]
    return {split: folders.list_labelled_images(held[split]) for split in splits}


def _label_by_paths(root: Folder, reading: Reading) -> Layout:
    splits = path_columns.read(root, reading.roles, reading.classes)
    if not splits:
        raise ValueError(
            f"`config.dataset.columns` must name a part that the paths below {root.name} have, got "
            f"{', '.join(reading.roles)}: in a/b/tom_1.jpg, folder1 is a, folder2 is b, and prefix is tom."
        )
    return Layout(_make_sources(root, splits))


def _label_by_tables(root: Folder, tabulated: Tabulated, reading: Reading, account: Account) -> Layout:
    splits = tabulated.splits()
    if tabulated.faults:
        raise tabulated.faults[0]
    if tabulated.remarks and (not splits or (reading.flag == "--data" and "train" not in splits)):
        raise tabulated.remarks[0]
    if tabulated.asides and not tabulated.used:
        raise tabulated.asides[0]
    if not splits:
        raise ValueError(
            f"`{reading.flag}` must have a row with an image and its class, got none in {root.name} "
            f"({'; '.join(tabulated.account.lines()) or 'no table of images'}): name the folder that has both the "
            "table and the images. Nothing is downloaded from URLs or read from archives."
        )
    _require_columns(reading, sorted(tabulated.columns), root)
    account.merge(tabulated.account)
    for error in tabulated.remarks:
        account.doubt("unread", "table", "not used", str(error))
    names = join_few([folder.name_of(file) for folder, file in tabulated.used])
    account.note("table", f"with the classes in `{tabulated.label_column}`", names, count=len(tabulated.used))
    return Layout(_make_sources(root, splits), tables=tabulated.used, classes=tabulated.classes)


def _should_prefer_tables(tabulated: Tabulated, folder_layout: Layout, account: Account) -> bool:
    """Decide whether labels come from the tables instead of the class folders. Raises `ValueError` if unclear."""
    splits = tabulated.splits()
    rows = [entry for entries in splits.values() for entry in entries]
    is_metadata = any(file.startswith("metadata.") for _, file in tabulated.used)  # which `datasets` prefers too
    if not rows:
        return is_metadata and bool(tabulated.faults)
    class_of = {(folder, file): name for files in folder_layout.splits.values() for folder, file, name in files.entries}
    # The tables have other images, and more: the folders only hold samples, or pictures for the data set's card.
    if sum((entry.container, entry.key) not in class_of for entry in rows) > len(class_of):
        return True
    # Compare each image's folder name with its table label. A one-to-one mapping only renames the classes.
    pairs = {(class_of[folder, file], label) for folder, file, label in rows if (folder, file) in class_of}
    names = {name for name, _ in pairs}
    labels = {label for _, label in pairs}
    is_renaming = len(pairs) == len(names) == len(labels) and names.isdisjoint(labels)
    is_plain_label = bool(tables.find_by_name("label", [tabulated.label_column]) or names & labels)
    if is_renaming and is_metadata and is_plain_label and not all(label.isdecimal() for label in labels):
        return True
    if is_renaming or all(name == label for name, label in pairs):
        # Both give the same classes, so the tables are preferred only if they add splits.
        return "train" in splits and len(splits) > 1 and len(folder_layout.splits) == 1
    folder, file = tabulated.used[0]
    # The table labels one main folder, and the other folders hold only a few samples.
    is_one_folder = len(names) == 1 and len(rows) > 0.8 * len(class_of)
    if (is_metadata and is_plain_label) or is_one_folder or all(map(doubts.is_portion, names)):
        return True
    if not is_plain_label:
        advice = f"for the classes of this table, pass {as_flag({tabulated.label_column: 'label'})}"
        account.doubt("unread", "table", FOLDERS_PREVAIL, folder.name_of(file), advice=advice)
        return False
    name, label = min(pair for pair in pairs if pair[0] != pair[1])
    raise ValueError(
        f"the folders and {folder.name_of(file)} must agree on the classes, got the label {label} in the folder "
        f"{name}: pass {as_flag({tabulated.label_column: 'label'})} for the table, or "
        f"--config.dataset.columns=folder{folder_layout.depth}=label for the folders."
    )


def _require_columns(reading: Reading, columns: Sequence[str], root: Folder) -> None:
    """Raise `ValueError` if the user names a column that --data lacks. --eval_data may have another layout."""
    known = set(map(normalize_name, columns))
    missing = [column for column, role in reading.roles.items() if role != IGNORE and column not in known]
    if missing and reading.flag == "--data":
        raise ValueError(
            f"`config.dataset.columns` must name columns of {root.name} ({', '.join(columns) or 'it has no table'}), "
            f"got {', '.join(missing)}: correct it. To read paths, make folder1, folder2, ... or prefix the label."
        )


def _make_sources(root: Folder, splits: Mapping[str, list[Entry]]) -> dict[str, Files]:
    """Wrap each split's images in a named `Files` source."""
    name = root.name if root.table is None else root.name_of(root.table)
    return {
        split: Files(name if len(splits) == 1 else f"{name}[{split}]", f"{root.path} {root.table} {split}", entries)
        for split, entries in splits.items()
    }
