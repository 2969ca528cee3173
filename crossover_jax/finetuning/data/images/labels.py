"""Reads the class and the split of each row in a table of images."""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from crossover_jax.finetuning.data.images.tables import Table, find_assigned, find_by_name, is_index, to_text
from crossover_jax.trainer.data.column_roles import as_flag, normalize_name
from crossover_jax.trainer.data.split_names import HELD_OUT, innermost_split, other_words, split_of

SHARD = re.compile(r"(.+?)-\d{5}-of-\d{5}.*")  # as `datasets` names the files of a split
CAPTIONS = ("text", "caption", "prompt", "description")
IS_VALID = {"true": "validation", "1": "validation", "false": "train", "0": "train"}  # fastai's column
BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "x", "1"), True) | dict.fromkeys(
    ("false", "f", "no", "n", "0"), False
)


class NoLabels(ValueError):
    """A table of images has no column that is plainly their class."""


class Labels(NamedTuple):
    """The class of each row of a table, and the columns that it was read from."""

    columns: list[str]
    cells: list[str]  # the class name of each row; "" for an unlabelled row
    classes: list[str]  # in their order, if the table declares them


def read_labels(table: Table, taken: Collection[str | None], roles: Mapping[str, str]) -> Labels:
    """Find the label column among those not `taken`, and read each row's class.

    Raises `NoLabels` if no column fits, and `ValueError` for a class index that the table's metadata do not declare.
    """
    unassigned = [
        name for name in table.columns if not (is_index(name) or name in taken or normalize_name(name) in roles)
    ]
    declared = table.arrow.class_names() if table.arrow else {}
    if "label" in roles.values():
        candidates = find_assigned("label", table.columns, roles)
    else:
        typed = [column for column in unassigned if column in declared]
        candidates = find_by_name("label", typed) or (typed if len(typed) == 1 else find_by_name("label", unassigned))
        if not candidates and len(unassigned) > 1 and (one_hot := _decode_one_hot(table, unassigned)):
            return Labels(unassigned, one_hot, [])
        if not candidates and len(unassigned) == 1 and normalize_name(unassigned[0]) not in CAPTIONS:
            candidates = unassigned
    if not candidates:
        # Suggest the non-constant column with the fewest distinct values.
        counts = {name: len(set(table.cells(name))) for name in unassigned if normalize_name(name) not in CAPTIONS}
        flag = as_flag({min(counts, key=lambda name: (counts[name] < 2, counts[name]), default="COLUMN"): "label"})
        raise NoLabels(
            f"{table.name} must have a column with the class of each image, got {', '.join(table.columns)}: name it, "
            f"as in {flag}. Captions, boxes and several labels need a task of your own."
        )
    column = candidates[0]
    cells = table.cells(column)
    if column in declared:
        return Labels([column], _look_up_class_names(table, cells, declared[column]), declared[column])
    _require_classes(table, column, is_confirmed="label" in roles.values())
    if set(cells) == {"-1"}:  # the test split of a competition
        cells = [""] * len(cells)
    return Labels([column], cells, [])


def read_splits(table: Table, roles: Mapping[str, str]) -> tuple[list[str], list[str | None]]:
    """Return the columns that split the rows, if any, and each row's split as they or the table's path give it."""
    table_split = split_of_table(table)
    named = find_assigned("split", table.columns, roles)
    unassigned = [column for column in table.columns if normalize_name(column) not in roles]
    flags = _find_split_flags(table, named or unassigned, is_named=bool(named))
    for column in [column for column in named or find_by_name("split", unassigned) if column not in flags]:
        cells = table.cells(column)
        if table.arrow is not None and (names := table.arrow.class_names().get(column)):
            cells = _look_up_class_names(table, cells, names)
        if normalize_name(column) == "is_valid":
            cells = [IS_VALID.get(cell.lower(), cell) for cell in cells]
        if named or normalize_name(column) == "split" or any(map(split_of, set(cells))):
            return [column], [split_of(cell) or cell or table_split for cell in cells]
    splits = []
    for row in table.rows.values():
        marks = {split: BOOLEANS.get(to_text(row.get(column)).lower()) for column, split in flags.items()}
        split = next((name for name in (*HELD_OUT, "train") if marks.get(name)), None)  # held out if marked twice
        if split is None and False in marks.values():
            split = "validation" if marks.get("train") is False else "train"
        splits.append(split or table_split)
    return list(flags), splits


def _find_split_flags(table: Table, columns: list[str], *, is_named: bool) -> dict[str, str]:
    """Return the columns that say by yes or no whether a row is in a split, as `Is Valid` does, with that split.

    Unless the user has named the column, its name must begin with "is": `train` alone may be a class.
    """
    flags = {}
    for column in columns:
        name, is_question = re.subn(r"^is[\W_]*", "", column.strip(), flags=re.IGNORECASE)
        split = None if other_words(name) else split_of(name)
        cells = {cell.lower() for cell in table.cells(column)} - {""}
        if split and (is_question or is_named) and cells and cells <= BOOLEANS.keys():
            flags[column] = split
    return flags


def split_of_table(table: Table) -> str | None:
    """Infer a table's split from the data set's card, or else from the names of its file and folders."""
    if split := table.folder.splits.get(table.file):
        return split
    if split := innermost_split([*table.folder.parts, table.file.rpartition(".")[0]]):
        return split
    shard = SHARD.fullmatch(table.file)
    if shard and shard[1] != "data":
        return shard[1]
    if shard and table.folder.parts and (table.folder.path.parent / "dataset_dict.json").exists():
        return table.folder.parts[-1]
    return None


def _decode_one_hot(table: Table, columns: list[str]) -> list[str] | None:
    """Decode one-hot columns to a class name per row, or "" for all zeros; None if they are not one-hot."""
    labels = []
    for cells in zip(*map(table.cells, columns), strict=True):
        if not set(cells) <= {"0", "1"} or cells.count("1") > 1:
            return None
        labels.append(columns[cells.index("1")].strip() if "1" in cells else "")
    return labels


def _look_up_class_names(table: Table, cells: list[str], classes: list[str]) -> list[str]:
    names = {"": "", "-1": ""} | {str(number): name for number, name in enumerate(classes)}
    for number, cell in zip(table.rows, cells, strict=True):
        if cell not in names:
            raise ValueError(
                f"{table.place(number)}: the label must be the number of one of the {len(classes)} declared classes, "
                f"got {cell}: save the data set again, with all of its classes."
            )
    return [names[cell] for cell in cells]


def _require_classes(table: Table, column: str, *, is_confirmed: bool) -> None:
    """Raise `NoLabels` if a column holds lists, measurements or captions instead of classes."""
    cells = table.cells(column)
    for number, cell in zip(table.rows, cells, strict=True):
        if re.fullmatch(r"\[.*,.*\]|\{.*:.*\}", cell, re.DOTALL):
            raise NoLabels(
                f"{table.place(number)}: `{column}` must be one class, got {cell[:60]}: several labels and boxes need "
                "a task of your own."
            )
    values = set(cells) - {""}
    has_fractions = any(re.fullmatch(r"-?\d*[.,]\d+", value) for value in values)
    is_for_training = split_of_table(table) in (None, "train")
    are_unique = is_for_training and not find_by_name("label", [column]) and len(values) > max(5, 0.8 * len(cells))
    if (has_fractions or are_unique) and not is_confirmed:
        raise NoLabels(
            f"{table.name}: `{column}` must have classes, got {len(values)} different values such as "
            f"{max(values)[:60]!r}: captions and measurements need a task of your own. If these are classes, pass "
            f"{as_flag({column: 'label'})}."
        )
