"""The parts of an image's path as columns, to which `config.dataset.columns` can give roles.

In 2024/cat/tom_01.jpg, `folder1` is "2024", `folder2` is "cat", and `prefix` is "tom".
"""

import collections
import os
import re
from collections.abc import Collection, Mapping

from crossover_jax.finetuning.data.images.entries import Entry
from crossover_jax.finetuning.data.images.listing import Folder, printable
from crossover_jax.trainer.data.split_names import choose_splits, innermost_split, split_of


def is_path_column(column: str) -> bool:
    return re.fullmatch(r"folder[1-9]\d*|prefix", column) is not None


def read(root: Folder, roles: Mapping[str, str], classes: Collection[str] = ()) -> dict[str, list[Entry]]:
    """Label each image by the part of its path that has the role "label", and group the images by split.

    `classes` are the known class names. They locate the label in --eval_data, whose class folders may lie at another
    depth than those of --data.
    """
    column_of = {role: column for column, role in roles.items()}
    depths = {int(column.removeprefix("folder")) for column in roles if column != "prefix" and is_path_column(column)}
    split_folders = choose_splits(
        folder.parts[-1] for folder in root.walk() if folder.parts and len(folder.parts) not in depths
    )
    splits = collections.defaultdict(list)
    for folder in root.walk():
        for file in folder.files:
            cells = {f"folder{depth}": name for depth, name in enumerate(folder.parts, 1)}
            cells["prefix"] = get_prefix(file)
            column = column_of["label"]
            if cells.get(column) not in classes:
                column = next((other for other, cell in cells.items() if cell in classes), column)
            if not (label := cells.pop(column, None)):
                continue
            if named := cells.get(column_of.get("split", "")):
                split = split_of(named) or named
            else:
                others = [cell for name, cell in cells.items() if name not in (*roles, "prefix")]
                split = innermost_split(cell for cell in others if cell in split_folders)
            splits[folder.splits.get(file) or split or "train"].append(Entry(folder, file, label))
    return dict(splits)


def get_prefix(file: str) -> str:
    """Return a file's name without its ending and its running number.

    >>> get_prefix("cat.12.jpg"), get_prefix("great_dane (3).png"), get_prefix("7_001.png")
    ('cat', 'great_dane', '7')
    """
    stem, _ = os.path.splitext(printable(file))
    return re.sub(r"[ ._(-]*\d+\)?$", "", stem)
