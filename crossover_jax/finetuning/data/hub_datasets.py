"""Lists and downloads the files of a Hugging Face data set, `hf://datasets/OWNER/NAME[@REVISION][/PART]`.

The card is the data set's README.md, whose YAML header may declare subsets and splits. PART is one of those subsets, a
folder, a file or a pattern. No code of a data set is ever run.
"""

import glob
import pathlib
import re
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import yaml

from crossover_jax.finetuning.huggingface import hub, repository
from crossover_jax.trainer.data.split_names import HELD_OUT, splits_in
from crossover_jax.trainer.files.bounded_yaml import BoundedLoader

URL = re.compile(
    r"hf://datasets/(?P<repository>[^/@]+/[^/@]+)(@(?P<revision>refs/(convert|pr)/[^/]+|[^/]+))?/?(?P<part>.*)"
)
SHARD = re.compile(r"data/(?P<split>[^/]+)-\d{5}-of-\d{5}[^/]*\.[^/]*")  # as `push_to_hub` names them
CARD = "README.md"
WILDCARDS = {"**/": "(.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class Selection(NamedTuple):
    """The files of a Hub data set that a URL selects. Only the card has been downloaded."""

    source: repository.Snapshot
    part: str  # the folder or file in the repository; empty for a subset or a pattern
    names: list[str]
    splits: dict[str, list[str]]  # "train", "validation" and "test", if the card or shards declare splits
    others: list[str]  # files that the card gives to another subset or split, or to none

    def url(self, name: str) -> str:
        return f"hf://datasets/{self.source.repository}/{name}"


class Snapshot(NamedTuple):
    """Downloaded files. They are links into the Hub's cache, whose targets have no suffix."""

    folder: pathlib.Path  # or the file that the URL names
    splits: dict[str, list[pathlib.Path]]
    skipped: list[str]
    files: list[pathlib.Path]  # `folder` may hold more, from other runs


def is_hub(location: object) -> bool:
    """Return whether a location is an hf:// URL."""
    return str(location).startswith("hf:/")


def revision_for(eval_data: str, data: str, revision: str | None) -> str | None:
    """Return the pinned `revision` of --data if it also applies to --eval_data, in the same repository."""
    evaluation, training = URL.fullmatch(str(eval_data)), URL.fullmatch(str(data))
    if evaluation is None or training is None or evaluation["repository"] != training["repository"]:
        return None
    return revision if evaluation["revision"] in (None, training["revision"]) else None


def parse(location: str) -> tuple[str, str, str]:
    """Split a data set's URL into repository, revision and part; the last two may be empty. Raises `ValueError`.

    >>> parse("hf://datasets/me/set@refs%2Fpr%2F1/en"), parse("hf://datasets/me/set@refs/convert/parquet/en")
    (('me/set', 'refs/pr/1', 'en'), ('me/set', 'refs/convert/parquet', 'en'))
    """
    url = URL.fullmatch(location)
    if url is None:
        raise ValueError(f"A data set of the Hub must be named hf://datasets/OWNER/NAME, got {location}.")
    return url["repository"], urllib.parse.unquote(url["revision"] or ""), url["part"].strip("/")


def select(location: str, revision: str | None = None) -> Selection:
    """List the files and splits that a URL names. `revision` overrides one in the URL. Raises `ValueError`."""
    repository_name, revision_in_url, part = parse(location)
    hub.require_extra()
    source = repository.snapshot(repository_name, revision or revision_in_url or None, kind="dataset")
    names = [name for name in source.files if "/." not in f"/{name}"]
    subsets = _read_subsets(source)
    if subsets and (not part or part in subsets):
        subset = subsets[part or _default_subset(location, subsets)]
        if declared := _list_declared_files(subset, names):
            return _choose_splits(source, declared, names)
        part = str(subset.get("data_dir") or "").strip("/")
    if shards := _group_shards_by_split(part, names):
        return _choose_splits(source, shards, names)
    if matches := _match_names(part, names):
        return Selection(source, "" if glob.has_magic(part) else part, matches, {}, [])
    parts = list(dict.fromkeys([*subsets, *(name.partition("/")[0] for name in names)]))
    raise ValueError(
        f"{location} must name a subset, folder or file of the data set: it has {_join_first_names(parts)}."
    )


def snapshot(location: str, revision: str | None = None, wanted: Callable[[str], bool] = bool) -> Snapshot:
    """Download the `wanted` files that a URL names. Raises `ValueError`."""
    selection = select(location, revision)
    folder = selection.source.folder
    files = selection.source.download(filter(wanted, selection.names))
    splits = {split: [folder / name for name in filter(wanted, names)] for split, names in selection.splits.items()}
    skipped = [name for name in selection.names if not wanted(name)] + selection.others
    return Snapshot(folder / selection.part, splits, skipped, files)


def _read_subsets(source: repository.Snapshot) -> dict[str, Mapping[str, Any]]:
    """Read the subsets ("configs") that the YAML header of a data set's card declares."""
    if CARD not in source.files:
        return {}
    (card,) = source.download([CARD])
    header = re.match(r"\s*---\s*\n(.*?)\n---", card.read_text("utf-8-sig", errors="replace"), re.DOTALL)
    try:
        fields = yaml.load(header[1], BoundedLoader) if header else None
    except yaml.YAMLError as error:
        cause = getattr(error, "problem", "an invalid character")
        raise ValueError(
            f"The card of {source.repository} must begin with valid YAML ({cause}): download its files, and name them."
        ) from None
    configs = _as_list(fields.get("configs")) if isinstance(fields, dict) else []
    return {str(config.get("config_name", "default")): config for config in configs if isinstance(config, dict)}


def _default_subset(location: str, subsets: Mapping[str, Mapping[str, Any]]) -> str:
    for name, subset in subsets.items():
        if subset.get("default") or name == "default" or len(subsets) == 1:
            return name
    raise ValueError(
        f"{location} has the subsets {_join_first_names(list(subsets))}, and none is its default: name one, as in "
        f"{location.rstrip('/')}/{next(iter(subsets))}."
    )


def _list_declared_files(subset: Mapping[str, Any], names: Sequence[str]) -> dict[str, list[str]]:
    """Return the files of each split that a subset declares in `data_files`."""
    declared: dict[str, list[str]] = {}
    for entry in _as_list(subset.get("data_files")):
        entry = entry if isinstance(entry, dict) else {"path": entry}
        for pattern in _as_list(entry.get("path")):
            path = pathlib.PurePosixPath(subset.get("data_dir") or "", pattern)
            declared.setdefault(str(entry.get("split", "train")), []).extend(_match_names(str(path), names))
    return declared


def _group_shards_by_split(part: str, names: Sequence[str]) -> dict[str, list[str]]:
    shards: dict[str, list[str]] = {}
    prefix = f"{part}/" if part else ""
    for name in sorted(names):
        if name.startswith(prefix) and (shard := SHARD.fullmatch(name.removeprefix(prefix))):
            shards.setdefault(shard["split"], []).append(name)
    return shards


def _choose_splits(source: repository.Snapshot, declared: Mapping[str, list[str]], names: Sequence[str]) -> Selection:
    """Choose the files for training, validation and test. If `train_sft` and `train_gen` match, the first wins."""
    splits = {}
    for purpose in ("train", *HELD_OUT):
        candidates = [files for split, files in declared.items() if splits_in(split)[:1] == [purpose]]
        splits[purpose] = sorted(set(declared.get(purpose) or next(iter(candidates), [])))
    if not splits["train"]:
        splits["train"] = sorted({name for split in declared if not splits_in(split) for name in declared[split]})
    chosen = {name for files in splits.values() for name in files}
    return Selection(source, "", sorted(chosen), splits, [name for name in names if name not in chosen])


def _match_names(pattern: str, names: Sequence[str]) -> list[str]:
    """Return the names that equal `pattern`, lie in that folder, or match it as a glob."""
    if exact := [name for name in names if not pattern or f"{name}/".startswith(f"{pattern}/")]:
        return exact
    tokens = re.findall(r"\*\*/?|\[[\w.-]+\]|.", pattern)
    expression = "".join(WILDCARDS.get(token) or (token if len(token) > 1 else re.escape(token)) for token in tokens)
    return [name for name in names if re.fullmatch(expression, name)]


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def _join_first_names(names: Sequence[str]) -> str:
    return ", ".join(names[:20]) + (", ..." if len(names) > 20 else "")
