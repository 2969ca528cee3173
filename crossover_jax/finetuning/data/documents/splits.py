"""Sorts files of text into splits by their paths."""

import collections
import os
import pathlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from crossover_jax.finetuning.data.documents.formats import FORMATS
from crossover_jax.finetuning.data.documents.sources import Source
from crossover_jax.finetuning.data.documents.unread import is_prose, size
from crossover_jax.finetuning.data.file_kinds import FEW_FILES
from crossover_jax.trainer.data.acceptance import MAX_LOST_SHARE
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import (
    HELD_OUT,
    innermost_split,
    is_sure,
    other_words,
    split_of,
    splits_in,
    words_of,
)

Splits = dict[str | None, list[Source]]
# The order in which Hugging Face `datasets` breaks ties between formats with equally many files.
FORMAT_PREFERENCE = ("parquet", "arrow", "json", "csv")
MAX_HELD_OUT_SHARE = 0.2  # more than this is a chapter, unless other names confirm that it is a split


class Division(NamedTuple):
    """The files of a location by their purpose."""

    train: list[Source]
    splits: Splits  # by their names; those under None name no split
    is_sure: bool = True  # whether the names plainly are splits, so that an unused one is no loss


class _Label(NamedTuple):
    split: str | None
    name: str  # of the folder or file that names the split; without a split, of the file
    depth: int = 0  # the number of folders above that


def assign_local_splits(sources: Sequence[Source]) -> Division:
    """Sort a folder's files into training, validation and test splits by their paths.

    All names count if they divide the whole folder. Otherwise `dev` or `testing` may be a chapter, and so all files are
    for training, but for those that plainly are held out.
    """
    labels = dict(zip(sources, map(_label_path, path_names(sources)), strict=True))
    # Among prose files, "driving test.txt" is a title.
    named = {
        source: label
        for source, label in labels.items()
        if label.split and not (is_prose(source) and " " in label.name and other_words(label.name))
    }
    if _is_divided(sources, named):
        splits = _group((source, named[source].split if source in named else None) for source in sources)
        return Division(splits["train"], splits)
    stems = {other_words(label.name) for label in labels.values() if label.split not in HELD_OUT}
    held_out = {source: label for source, label in named.items() if _may_be_held_out(source, label, stems)}
    tables = {source: label for source, label in named.items() if not is_prose(source)}
    is_confirmed = (
        len(held_out) == 1
        or any(is_sure(label.name) or other_words(label.name) for label in held_out.values())
        or any(label.split == "train" for label in tables.values())
        or {words_of(label.name) for label in tables.values()} == {("test",)}
    )
    if not is_confirmed and size(list(held_out)) > MAX_HELD_OUT_SHARE * size(sources):
        held_out = {}
    marked = held_out | {source: label for source, label in tables.items() if label.split == "train"}
    splits = _group((source, marked[source].split if source in marked else None) for source in sources)
    return Division([source for source in sources if source not in held_out], splits, is_confirmed)


def assign_hub_splits(sources: Sequence[Source]) -> Division:
    """Sort a Hub repository's tables into splits as Hugging Face `datasets` does, and its prose as a folder's.

    Folder names take precedence over file names. Only the most common file format is used for training.
    """
    paths = path_names(sources)
    labels = [innermost_split(names[:-1]) for names in paths]
    if not any(labels):
        labels = [_detect_split(names[-1]) for names in paths]
    tables = [names for source, names in zip(sources, paths, strict=True) if not is_prose(source)]
    has_train = any("train" in words_of(name) for names in tables for name in names)
    is_topic = "train" in labels and 2 * labels.count(None) > len(labels)  # as training.csv is among many others
    if not has_train and (is_topic or 2 * len(tables) < len(sources)):
        return assign_local_splits(sources)
    is_confirmed = "train" in labels or any(is_sure(name) for names in paths for name in names if split_of(name))
    if "train" not in labels:
        labels = [label or "train" for label in labels]
    formats = [FORMATS.get(source.suffix) for source in sources]
    counts = collections.Counter(name for name, label in zip(formats, labels, strict=True) if label == "train")
    commonest = max([*FORMAT_PREFERENCE, *counts], key=counts.__getitem__)
    labels = [
        None if label == "train" and name != commonest else label for label, name in zip(labels, formats, strict=True)
    ]
    splits = _group(zip(sources, labels, strict=True))
    return Division(splits["train"], splits, is_confirmed)


def check_names(sources: Sequence[Source], train: set[Source], account: Account) -> None:
    """Report training files whose names suggest evaluation data. It is a doubt unless they are a few odd ones."""
    paths = {source: names for source, names in zip(sources, path_names(sources), strict=True) if source in train}
    named = {source: {split for name in names for split in splits_in(name)} for source, names in paths.items()}
    mentions = [source for source, splits in named.items() if "train" not in splits and not splits.isdisjoint(HELD_OUT)]
    suspects = {source for source in mentions if not is_prose(source)}
    # Prose is often about tests. It may be a split if it fills a folder that is called so, or is much of a corpus.
    chapters = [source for source in mentions if any(map(_is_only_held_out, paths[source][:-1]))]
    if len(chapters) > FEW_FILES:
        suspects.update(chapters)
    corpora = [source for source in mentions if _is_corpus(source) and " " not in source.path.name]
    if size(corpora) > MAX_HELD_OUT_SHARE * size(list(train)):
        suspects.update(corpora)
    doubted = suspects if len(suspects) > MAX_LOST_SHARE * len(train) and len(sources) > 1 else set()
    has_train = any("train" in splits and not is_prose(source) for source, splits in named.items())
    advice = "to hold it out, pass --eval_data"
    for source, splits in sorted(named.items(), key=lambda item: item[0] not in doubted):  # the report names the first
        if source in doubted:
            account.doubt("splits", "file", "trained on despite the name", source.name, advice=advice)
        elif not splits.isdisjoint(HELD_OUT):
            account.note("file", "trained on despite the name", source.name, advice=advice)
        elif has_train and not splits:
            account.note("file", "of no split trained on, beside files named train", source.name, advice=advice)


def find_root(sources: Sequence[Source]) -> pathlib.Path:
    """Return the innermost folder that holds all these files."""
    return pathlib.Path(os.path.commonpath([source.path.absolute().parent for source in sources]))


def path_names(sources: Sequence[Source]) -> list[list[str]]:
    """Return for each file its folders below the common root, followed by its name without suffixes."""
    root = find_root(sources)
    paths = []
    for source in sources:
        name = source.path.name if source.path.name.lower() == source.plain_name else source.path.stem
        paths.append([*source.path.absolute().parent.relative_to(root).parts, pathlib.PurePath(name).stem])
    return paths


def _group(labelled: Iterable[tuple[Source, str | None]]) -> Splits:
    splits: Splits = {"train": [], "validation": [], "test": [], None: []}
    for source, split in labelled:
        splits[split].append(source)
    return splits


def _is_corpus(source: Source) -> bool:
    """Return whether a file is in a format in which data sets come, unlike Markdown or a program."""
    return not is_prose(source) or source.suffix in (".txt", ".text")


def _is_divided(sources: Sequence[Source], named: dict[Source, _Label]) -> bool:
    """Return whether the names give a part for training and a held-out one, and little else remains."""
    train = [source for source, label in named.items() if label.split == "train"]
    if not 0 < len(train) < len(named):
        return False
    rest = size([source for source in sources if source not in named])
    # Beside a data set may lie the file from which it was cut. Beside the chapter `training` lie other chapters.
    if all(not is_prose(each) or (_is_corpus(each) and "train" in words_of(named[each].name)) for each in train):
        return rest <= 2 * size(list(named))
    return 10 * rest <= size(train) and 10 * size(train) >= size(sources)


def _may_be_held_out(source: Source, label: _Label, stems: set[tuple[str, ...]]) -> bool:
    """Return whether a name can mark a split in a folder that is not divided. `stems` are the other files' words."""
    if label.split == "train" or (other_words(label.name) and other_words(label.name) not in stems):
        return False
    if not is_prose(source):
        return True
    is_plain = is_sure(label.name) and "validation" not in words_of(label.name)  # many a manual has a page on that
    signs = (is_plain, _is_corpus(source), label.depth == 0)
    return sum(signs) >= 2  # one alone also fits fixtures/valid/a.md, topics/testing.txt or testing.md


def _is_only_held_out(name: str) -> bool:
    return split_of(name) in HELD_OUT and not other_words(name)


def _detect_split(name: str) -> str | None:
    """Return the split that a name mentions, or None. "trainval" gives None, as it duplicates two other splits."""
    return None if "trainval" in words_of(name) else split_of(name)


def _label_path(names: Sequence[str]) -> _Label:
    """Return the outermost name of a path that is only a split's, or else the innermost that mentions one."""
    label = _Label(None, names[-1])
    for depth, name in enumerate(names):
        if split := _detect_split(name):
            label = _Label(split, name, depth)
            if not other_words(name):
                break
    return label
