"""Sorts files of text into splits by their paths."""

import collections
import os
import pathlib
from collections.abc import Sequence
from typing import NamedTuple

from crossover_jax.trainer.data.documents.formats import FORMATS
from crossover_jax.trainer.data.documents.sources import Source
from crossover_jax.trainer.data.split_names import innermost_split, other_words, split_of, words_of

Splits = dict[str | None, list[Source]]
# The order in which Hugging Face `datasets` breaks ties between formats with equally many files.
FORMAT_PREFERENCE = ("parquet", "arrow", "json", "csv")


class _Label(NamedTuple):
    split: str | None
    other_words: tuple[str, ...]  # the rest of the name, such as ("chat",) for chat_test.csv


def assign_local_splits(sources: Sequence[Source]) -> Splits:
    """Sort a folder's files into training, validation and test splits by their paths.

    A folder or file called "test", "test_data" or "test-00001" always names a split. A name with other words, such as
    "chat_test.csv", does so only if there is also a training file, such as "chat_train.csv" or "chat.csv". Among prose
    files, "driving test.txt" is taken as a title. Files that name no split are listed under None.
    """
    labels = [_label_path(names) for names in path_names(sources)]
    # Pairs of (is for training, other words of the name), by which chat_test is matched with chat_train.
    siblings = {(split == "train", words) for split, words in labels if split}
    sides = {is_train for is_train, _ in siblings}
    unlabelled = [words for split, words in labels if split is None]
    siblings |= {(True, words) for words in unlabelled}  # chat.csv beside chat_test.csv
    splits = _make_empty_splits()
    for source, (split, words) in zip(sources, labels, strict=True):
        is_prose = FORMATS.get(source.suffix, "plain") == "plain"
        is_title = is_prose and (" " in source.path.name or 2 * len(unlabelled) > len(sources))
        # Two sides mean that there are files named for training and files named for evaluation.
        has_counterpart = len(sides) == 2 and not is_title
        splits[split if not words or (split != "train", words) in siblings or has_counterpart else None].append(source)
    return splits


def assign_hub_splits(sources: Sequence[Source]) -> Splits:
    """Sort a Hub repository's files into splits as Hugging Face `datasets` does.

    Folder names take precedence over file names. Only the most common file format is used for training.
    """
    paths = path_names(sources)
    labels = [innermost_split(names[:-1]) for names in paths]
    if not any(labels):
        labels = [_detect_split(names[-1]) for names in paths]
    if "train" not in labels:
        labels = [label or "train" for label in labels]
    formats = [FORMATS.get(source.suffix) for source in sources]
    counts = collections.Counter(name for name, label in zip(formats, labels, strict=True) if label == "train")
    commonest = max([*FORMAT_PREFERENCE, *counts], key=counts.__getitem__)
    splits = _make_empty_splits()
    for source, label, name in zip(sources, labels, formats, strict=True):
        splits[None if label == "train" and name != commonest else label].append(source)
    return splits


def path_names(sources: Sequence[Source]) -> list[list[str]]:
    """Return for each file its folders below the common root, followed by its name without suffixes."""
    root = os.path.commonpath([source.path.absolute().parent for source in sources])
    paths = []
    for source in sources:
        name = source.path.name if source.path.name.lower() == source.plain_name else source.path.stem
        paths.append([*source.path.absolute().parent.relative_to(root).parts, pathlib.PurePath(name).stem])
    return paths


def _make_empty_splits() -> Splits:
    return {"train": [], "validation": [], "test": [], None: []}


def _detect_split(name: str) -> str | None:
    """Return the split that a name mentions, or None. "trainval" gives None, as it duplicates two other splits."""
    return None if "trainval" in words_of(name) else split_of(name)


def _label_path(names: Sequence[str]) -> _Label:
    """Return the split that a path names, with the other words of that file or folder name."""
    label = _Label(None, other_words(names[-1]))
    for name in names:
        if split := _detect_split(name):
            label = _Label(split, other_words(name))
            if not label.other_words:
                break
    return label
