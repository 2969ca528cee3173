"""Which files a path, a folder or a pattern names, and which of them are for training and for evaluation."""

import glob
import os
import pathlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from crossover_jax.trainer.data import cache, text
from crossover_jax.trainer.data.documents.formats import FORMATS
from crossover_jax.trainer.data.documents.sources import Source
from crossover_jax.trainer.files.paths import is_bucket

SPLITS = {
    "train": "train",
    "training": "train",
    "validation": "validation",
    "valid": "validation",
    "val": "validation",
    "dev": "validation",
    "eval": "validation",
    "test": "test",
    "testing": "test",
}
ABOUT_THE_DATA = re.compile(
    r"(readme|licen[cs]e|copying|changelog|citation)(\.\w+)?|(dataset_infos?|dataset_dict|metadata|state)\.json|~\$.*"
)


class Listing(NamedTuple):
    """The files of a run."""

    train: list[Source]
    held_out: list[Source]  # empty if a part of `train` must be held out
    left_out: list[Source]


def files(data: str, eval_data: str | None) -> Listing:
    """The files of --data and --eval_data. Raises `ValueError` if either has none that can be read."""
    readable, stray = _find("--data", data)
    splits = _splits(readable)
    train = readable
    held_out = []
    if splits["validation"] or splits["test"]:
        train = splits["train"] or splits[None]  # an all.jsonl beside train.jsonl would have the held-out rows too
        held_out = splits["validation"] or splits["test"]
    if not train:
        train = readable
        held_out = []
    if eval_data is not None:
        held_out, _ = _find("--eval_data", eval_data)
        splits = _splits(held_out)
        held_out = splits["validation"] or splits["test"] or held_out
        seen = {source.path.resolve() for source in held_out}
        train = [source for source in train if source.path.resolve() not in seen] or train
    used = {source.path.resolve() for source in [*train, *held_out]}
    return Listing(train, held_out, [source for source in [*readable, *stray] if source.path.resolve() not in used])


def _find(flag: str, location: str) -> tuple[list[Source], list[Source]]:
    """The files that can be read, and the stray ones."""
    sources = [Source(path, _name(location, path)) for path in text.files(location, flag)]
    if not sources:
        raise ValueError(
            f"`{flag}` must be a file, a folder with files, or a pattern such as 'texts/**/*.txt', got {location}, "
            "where there is no file: check the path."
        )
    last = pathlib.PurePath(location)
    names_a_file = len(sources) == 1 and sources[0].path.name == last.name and not os.path.isdir(location)
    names_a_suffix = glob.has_magic(location) and last.suffix and not glob.has_magic(last.suffix)
    if names_a_file:
        return sources, []
    readable = []
    stray = []
    for source in sources:
        is_about = ABOUT_THE_DATA.fullmatch(source.plain_name) or "__MACOSX" in source.path.parts
        if (names_a_suffix or source.suffix in FORMATS) and not is_about:
            readable.append(source)
        else:
            stray.append(source)
    if not readable:
        raise ValueError(
            f"`{flag}` must hold files that end in {', '.join(FORMATS)}, got only {listed(stray)}: name a file, or a "
            "pattern such as 'texts/**/*.tex', to read others as plain text."
        )
    return readable, stray


def listed(sources: Sequence[Source]) -> str:
    """The first few names, for a sentence."""
    names = ", ".join(source.name for source in sources[:3])
    if len(sources) > 3:
        return f"{names} and {len(sources) - 3:,} more"
    return names


def _name(location: str, path: pathlib.Path) -> str:
    if is_bucket(location):
        return f"gs://{path.relative_to(cache.folder() / 'objects')}"
    return str(path)


def _splits(sources: Sequence[Source]) -> dict[str | None, list[Source]]:
    """The files by the split that their paths name.

    A folder or file that is called "test" or "test-00001" names one. "chat_test.csv" does only beside a
    "chat_train.csv", so that "driving test.txt" is a text like any other.
    """
    root = os.path.commonpath([source.path.absolute().parent for source in sources])
    labels = [_label(source, root) for source in sources]
    others = {(split == "train", rest) for split, rest in labels if split}
    splits: dict[str | None, list[Source]] = {"train": [], "validation": [], "test": [], None: []}
    for source, (split, rest) in zip(sources, labels, strict=True):
        has_sibling = (split != "train", rest) in others
        splits[split if not rest or has_sibling else None].append(source)
    return splits


def _label(source: Source, root: str) -> tuple[str | None, tuple[str, ...]]:
    """The split in the name of a file or of a folder above it, and the other words of that name."""
    folders = source.path.absolute().parent.relative_to(root).parts
    found: tuple[str | None, tuple[str, ...]] = (None, ())
    for name in [*folders, pathlib.PurePath(source.plain_name).stem]:
        words = re.findall(r"[^\W\d_]+", re.sub(r"\d+-of-\d+.*", "", name.lower()))
        rest = tuple(word for word in words if word not in SPLITS)
        if len(rest) == len(words) - 1:
            (split,) = (SPLITS[word] for word in words if word in SPLITS)
            if not rest:
                return split, rest
            found = (split, rest)
    return found
