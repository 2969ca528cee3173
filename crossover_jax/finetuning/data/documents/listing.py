"""Lists the files that a path, folder or pattern names, and divides them between training and evaluation."""

import glob
import os
import pathlib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from crossover_jax.finetuning.data import hub_datasets
from crossover_jax.finetuning.data.documents import unread
from crossover_jax.finetuning.data.documents.formats import FORMATS
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import Source
from crossover_jax.finetuning.data.documents.splits import (
    Division,
    Splits,
    assign_hub_splits,
    assign_local_splits,
    check_names,
    find_root,
)
from crossover_jax.finetuning.data.documents.unread import Reason, join_names
from crossover_jax.trainer.data import cache, text
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import HELD_OUT, split_of, words_of
from crossover_jax.trainer.files.paths import is_bucket

UNIONS = (("all",), ("full",), ("combined",), ("trainval",))  # the words of a file that has the rows of several splits
LINKED = Reason("a second path to the same folder")


class Listing(NamedTuple):
    """The files of a run."""

    train: list[Source]
    held_out: list[Source]  # empty if a part of `train` must be held out
    account: Account  # the data report, which lists the files that are not read
    totals: dict[str, int]  # the files and bytes that may hold data


class _Location(NamedTuple):
    """The files at the location of --data or --eval_data."""

    readable: list[Source]
    division: Division
    stray: dict[Source, Reason]  # the skipped files
    # None unless the location is on the Hub.
    selection: hub_datasets.Selection | None


def files(
    data: str, eval_data: str | None, reading: Reading, revision: str | None = None, eval_split: str | None = None
) -> Listing:
    """List the training and evaluation files of --data and --eval_data, downloading them if needed.

    Raises `ValueError` if either has none that can be read, or if there is no `eval_split`. None lets the files decide.
    """
    locations = [_list_location("--data", data, revision, reading)]
    readable, (train, splits, _), _, _ = locations[0]
    held_out = splits["validation"] or splits["test"]
    if not train:
        train = readable
        held_out = []
    # Without files for evaluation, the rows may name the split.
    if eval_split is not None and eval_data is None and (held_out or find_split(eval_split) not in HELD_OUT):
        held_out = _get_named_split({**(splits if held_out else {}), "train": train}, eval_split, data)
    if eval_data is not None:
        eval_revision = hub_datasets.revision_for(eval_data, data, revision)
        locations.append(_list_location("--eval_data", eval_data, eval_revision, reading))
        readable, (_, splits, _), _, _ = locations[1]
        held_out = splits["validation"] or splits["test"] or readable
        # Files that name no held-out split are the test data that the user means.
        if eval_split is not None and (eval_split != "test" or splits["validation"]):
            held_out = _get_named_split(splits, eval_split, eval_data)
        eval_paths = set(map(_canonical_path, held_out))
        train = [source for source in train if _canonical_path(source) not in eval_paths] or train
    account, totals = _report_unread_files(locations, train, held_out)
    if len(locations[0].readable) > 1 or pathlib.PurePath(data).name != train[0].path.name:
        check_names(locations[0].readable, set(train), account)
    used = {source.path for source in [*train, *held_out]}
    for selection in filter(None, (location.selection for location in locations)):
        snapshot = selection.source
        paths = snapshot.download(name for name in selection.names if snapshot.folder / name in used)
        account.note("file", f"from {snapshot.repository} at commit {snapshot.commit}", None, count=len(paths))
    return Listing(train, held_out, account, totals)


def find_split(setting: str) -> str | None:
    """Return the whole split that `config.dataset.eval_split` names, or None."""
    return split_of(setting) if setting.isalpha() else None


def missing_split(split: str, location: str, found: Iterable[str | None]) -> ValueError:
    """Make the error for a `config.dataset.eval_split` that the data lack."""
    names = ", ".join(filter(None, found)) or "none"
    return ValueError(
        f"`config.dataset.eval_split` must be one of the splits of {location}, {names}, got "
        f"{split!r}: name a whole one, or other files by --eval_data."
    )


def _get_named_split(splits: Splits, split: str, location: str) -> list[Source]:
    """Return the files of the split that the user names. Raises `ValueError`."""
    named = {name: sources for name, sources in splits.items() if name and sources}
    name = find_split(split)
    if name not in named:
        raise missing_split(split, location, named)
    return named[name]


def _list_location(flag: str, location: str, revision: str | None, reading: Reading) -> _Location:
    """List the files at one location, and sort them into splits and files to skip."""
    selection = None
    if hub_datasets.is_hub(location):
        selection = hub_datasets.select(location, revision)
        sources = _make_hub_sources(selection, selection.names)
        others = _make_hub_sources(selection, selection.others)
        skipped = dict.fromkeys(others, Reason("not in this subset and these splits"))
    else:
        sources = [Source(path, _display_name(location, path)) for path in text.files(location, flag)]
        skipped = dict.fromkeys(_find_hidden(location), Reason("hidden"))
        skipped |= dict.fromkeys(_find_linked_copies(sources), LINKED)
    if not sources:
        raise ValueError(
            f"`{flag}` must be a file, a folder with files, or a pattern such as 'texts/**/*.txt', got {location}, "
            "where there is no file: check the path; a data set of the Hub is hf://datasets/OWNER/NAME."
        )
    location_path = pathlib.PurePath(location)
    names_a_file = len(sources) == 1 and sources[0].path.name == location_path.name and not os.path.isdir(location)
    names_a_suffix = glob.has_magic(location) and location_path.suffix and not glob.has_magic(location_path.suffix)
    # A file that the user has named directly is always read.
    if not names_a_file:
        candidates = [source for source in sources if source not in skipped]
        skipped |= unread.find(candidates, find_root(sources), reading, any_suffix=bool(names_a_suffix))
    readable = [source for source in sources if source not in skipped]
    if not readable:
        raise ValueError(
            f"`{flag}` must hold files that end in {', '.join(FORMATS)}, got only {join_names(sources)}: name a "
            "file, or a pattern such as 'texts/**/*.tex', to read others as plain text."
        )
    if selection is not None and not selection.splits:
        return _Location(readable, assign_hub_splits(readable), skipped, selection)
    if selection is None:
        return _Location(readable, assign_local_splits(readable), skipped, selection)
    splits: Splits = {None: []}
    for split, names in selection.splits.items():
        splits[split] = [source for source in _make_hub_sources(selection, names) if source not in skipped]
    return _Location(readable, Division(splits["train"], splits), skipped, selection)


def _report_unread_files(
    locations: Sequence[_Location], train: Sequence[Source], held_out: Sequence[Source]
) -> tuple[Account, dict[str, int]]:
    """Return the data report of the files that are not read, and the totals of which they are a share."""
    handled = set(map(_canonical_path, [*train, *held_out]))
    by_reason: dict[Reason, list[Source]] = {}
    for location in locations:
        for source, reason in (_explain_splits(location.division) | location.stray).items():
            if _canonical_path(source) not in handled or reason == LINKED:
                handled.add(_canonical_path(source))
                by_reason.setdefault(reason, []).append(source)
    account = Account()
    unread.report(by_reason, account)
    counted = {source for location in locations for source in location.readable}
    counted |= {source for reason, sources in by_reason.items() if reason.advice for source in sources}
    return account, {"file": len(counted), "byte": unread.size(list(counted))}


def _explain_splits(division: Division) -> dict[Source, Reason]:
    """Return for each file why it would not be read. Only a split that plainly is one may stay unused."""
    reasons = {}
    has_prose = any(map(unread.is_prose, division.train))
    for split, sources in division.splits.items():
        for source in sources:
            advice = ""
            if split is None and words_of(source.path.stem) not in UNIONS:
                advice = "move them into a folder train, or away, or name the files to read by a pattern"
            elif split and not division.is_sure:
                advice = "if these are no splits, rename the files or folders that are called so"
            # The Hub lists no sizes, by which notes beside the tables would pass.
            is_note = hub_datasets.is_hub(source.name) and unread.is_prose(source) and not has_prose
            reasons[source] = Reason(f"{split or 'no'} split", advice, spares_few=is_note)
    return reasons


def _find_linked_copies(sources: Sequence[Source]) -> list[Source]:
    """Find the files that a symlinked folder lists twice. The real path is kept, or else the shortest."""
    kept: dict[pathlib.Path, pathlib.Path] = {}
    folders = {source.path.parent for source in sources}
    for folder in sorted(folders, key=lambda path: (path.resolve() != path.absolute(), len(path.parts), path)):
        kept.setdefault(folder.resolve(), folder)
    originals = set(kept.values())
    return [source for source in sources if source.path.parent not in originals]


def _canonical_path(source: Source) -> pathlib.Path:
    return source.path if hub_datasets.is_hub(source.name) else source.path.resolve()


def _make_hub_sources(selection: hub_datasets.Selection, names: Sequence[str]) -> list[Source]:
    return [Source(selection.source.folder / name, selection.url(name)) for name in names]


def _find_hidden(location: str) -> Iterator[Source]:
    """Yield the hidden files below a folder. A hidden folder counts as one file."""
    for parent, folders, names in os.walk(os.path.expanduser(location)):
        paths = [pathlib.Path(parent, name) for name in sorted([*folders, *names]) if name.startswith(".")]
        yield from (Source(path, str(path)) for path in paths)
        folders[:] = sorted(name for name in folders if not name.startswith("."))


def _display_name(location: str, path: pathlib.Path) -> str:
    if is_bucket(location):
        return f"gs://{path.relative_to(cache.folder() / 'objects')}"
    return str(path)
