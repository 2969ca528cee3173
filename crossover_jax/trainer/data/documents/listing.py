"""Lists the files that a path, folder or pattern names, and divides them between training and evaluation."""

import functools
import glob
import os
import pathlib
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from crossover_jax.trainer.data import cache, hub_datasets, text
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.documents.formats import FORMATS
from crossover_jax.trainer.data.documents.sources import Source
from crossover_jax.trainer.data.documents.splits import Splits, assign_hub_splits, assign_local_splits, path_names
from crossover_jax.trainer.data.split_names import HELD_OUT, other_words, split_of, splits_in
from crossover_jax.trainer.files.paths import is_bucket
from crossover_jax.trainer.quoting import one_line

ABOUT_THE_DATA = re.compile(
    r"(readme|licen[cs]e|copying|changelog|citation)(\.\w+)?|(dataset_infos?|dataset_dict|metadata|state)\.json|~\$.*"
    r"|cache-[0-9a-f]{16}.*\.arrow"  # what `map` of the library `datasets` leaves beside a saved data set
)
PROGRAM_FILES = ("config.json", "requirements.txt")
MAY_HOLD_TEXT = (".pdf", ".doc", ".docx", ".odt", ".rtf", ".epub", ".html", ".htm", ".xml", ".tex", ".zip", ".tar")
UNIONS = (("all",), ("full",), ("combined",))  # the words in the name of a file that has the rows of all splits
LINKED_REASON = "a second path to the same folder"
MAX_NAMED_FILES = 10  # the most file names that the data report lists for each reason


class Listing(NamedTuple):
    """The files of a run."""

    train: list[Source]
    held_out: list[Source]  # empty if a part of `train` must be held out
    account: Account  # the data report, which lists the files that are not read


class _Location(NamedTuple):
    """The files at the location of --data or --eval_data."""

    readable: list[Source]
    splits: Splits
    stray: dict[Source, str]  # the skipped files, each with the reason
    # None unless the location is on the Hub.
    selection: hub_datasets.Selection | None


def files(data: str, eval_data: str | None, revision: str | None = None, eval_split: str | None = None) -> Listing:
    """List the training and evaluation files of --data and --eval_data, downloading them if needed.

    Raises `ValueError` if either has none that can be read, or if there is no `eval_split`. None lets the files decide.
    """
    locations = [_list_location("--data", data, revision)]
    readable, splits, _, selection = locations[0]
    train = readable
    held_out = []
    if splits["validation"] or splits["test"] or selection is not None:
        train = splits["train"] or splits[None]  # an all.jsonl beside train.jsonl would have the held-out rows too
        held_out = splits["validation"] or splits["test"]
    if not train:
        train = readable
        held_out = []
    # Without files for evaluation, the rows may name the split.
    if eval_split is not None and eval_data is None and (held_out or find_split(eval_split) not in HELD_OUT):
        held_out = _get_named_split({**(splits if held_out else {}), "train": train}, eval_split, data)
    if eval_data is not None:
        locations.append(_list_location("--eval_data", eval_data, hub_datasets.revision_for(eval_data, data, revision)))
        readable, splits, _, _ = locations[1]
        held_out = splits["validation"] or splits["test"] or readable
        # Files that name no held-out split are the test data that the user means.
        if eval_split is not None and (eval_split != "test" or splits["validation"]):
            held_out = _get_named_split(splits, eval_split, eval_data)
        eval_paths = set(map(_canonical_path, held_out))
        train = [source for source in train if _canonical_path(source) not in eval_paths] or train
    account = _report_unread_files(locations, train, held_out)
    if len(locations[0].readable) > 1 or pathlib.PurePath(data).name != train[0].path.name:
        _check_names(locations[0].readable, set(train), account)
    used = {source.path for source in [*train, *held_out]}
    for selection in filter(None, (location.selection for location in locations)):
        snapshot = selection.source
        paths = snapshot.download(name for name in selection.names if snapshot.folder / name in used)
        account.note("file", f"from {snapshot.repository} at commit {snapshot.commit}", None, count=len(paths))
    return Listing(train, held_out, account)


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


def _list_location(flag: str, location: str, revision: str | None) -> _Location:
    """List the files at one location, and sort them into splits and files to skip."""
    selection = None
    if hub_datasets.is_hub(location):
        selection = hub_datasets.select(location, revision)
        sources = _make_hub_sources(selection, selection.names)
        skipped = dict.fromkeys(_make_hub_sources(selection, selection.others), "not in this subset and these splits")
    else:
        sources = [Source(path, _display_name(location, path)) for path in text.files(location, flag)]
        skipped = dict.fromkeys(_find_hidden(location), "hidden")
        skipped |= dict.fromkeys(_find_linked_copies(sources), LINKED_REASON)
    if not sources:
        raise ValueError(
            f"`{flag}` must be a file, a folder with files, or a pattern such as 'texts/**/*.txt', got {location}, "
            "where there is no file: check the path; a data set of the Hub is hf://datasets/OWNER/NAME."
        )
    location_path = pathlib.PurePath(location)
    names_a_file = len(sources) == 1 and sources[0].path.name == location_path.name and not os.path.isdir(location)
    names_a_suffix = glob.has_magic(location) and location_path.suffix and not glob.has_magic(location_path.suffix)
    # A file that the user has named directly is always read.
    for source in () if names_a_file else sources:
        is_of_program = source.plain_name in PROGRAM_FILES
        if is_of_program or ABOUT_THE_DATA.fullmatch(source.plain_name) or "__MACOSX" in source.path.parts:
            skipped[source] = "about the data"
        elif not names_a_suffix and source.suffix not in FORMATS:
            skipped[source] = f"suffix {source.suffix}" if source.suffix else "no suffix"
    skipped |= dict.fromkeys(
        _find_exported_originals([source for source in sources if source not in skipped]), "also in another format"
    )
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
    return _Location(readable, splits, skipped, selection)


def _report_unread_files(
    locations: Sequence[_Location], train: Sequence[Source], held_out: Sequence[Source]
) -> Account:
    handled = set(map(_canonical_path, [*train, *held_out]))
    unread: dict[str, list[Source]] = {}
    for location in locations:
        splits = {source: f"{split or 'no'} split" for split, sources in location.splits.items() for source in sources}
        for source, reason in (splits | location.stray).items():
            if _canonical_path(source) not in handled or reason == LINKED_REASON:
                handled.add(_canonical_path(source))
                unread.setdefault(reason, []).append(source)
    account = Account()
    for reason, sources in unread.items():
        fate = f"not read ({reason}): {join_names(sources, MAX_NAMED_FILES)}"
        # On the Hub, the data set's card and names say which files are its data.
        is_local = not all(hub_datasets.is_hub(source.name) for source in sources)
        if is_local and reason == "no split" and any(other_words(each.path.stem) not in UNIONS for each in sources):
            advice = "to train on them, put them in a folder train"
            account.doubt("unread", "file", fate, None, count=len(sources), advice=advice)
        elif is_local and reason.removeprefix("suffix ") in MAY_HOLD_TEXT:
            advice = "to train on them, save their text as .txt"
            account.doubt("unread", "file", fate, None, count=len(sources), advice=advice)
        else:
            account.note("file", fate, None, count=len(sources))
    return account


def _check_names(readable: Sequence[Source], train: set[Source], account: Account) -> None:
    """Report training files whose names suggest evaluation data."""
    named = {
        source: {split for name in names for split in splits_in(name)}
        for source, names in zip(readable, path_names(readable), strict=True)
        if source in train
    }
    has_train = any("train" in splits for splits in named.values())
    advice = "to hold it out, pass --eval_data"
    for source, splits in named.items():
        if not splits.isdisjoint(HELD_OUT):
            is_title = " " in source.path.name and FORMATS.get(source.suffix, "plain") == "plain"  # "driving test.txt"
            is_meant = is_title or "train" in splits or len(readable) == 1
            report = account.note if is_meant else functools.partial(account.doubt, "splits")
            report("file", "trained on despite the name", source.name, advice=advice)
        elif has_train and not splits:
            account.note("file", "of no split trained on, beside files named train", source.name, advice=advice)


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


def _find_exported_originals(sources: Sequence[Source]) -> list[Source]:
    """Find the workbooks and Arrow files that also exist in another format, as faq.xlsx beside faq.csv."""
    tables = ("csv", "json", "parquet")
    exports = {source.path.with_suffix("") for source in sources if FORMATS.get(source.suffix) in tables}
    originals = [source for source in sources if FORMATS.get(source.suffix) in ("workbook", "arrow")]
    return [source for source in originals if source.path.with_suffix("") in exports]


def join_names(sources: Sequence[Source], limit: int = 3) -> str:
    """Join the first few file names for a message."""
    names = ", ".join(one_line(source.name) for source in sources[:limit])
    if len(sources) > limit:
        return f"{names} and {len(sources) - limit:,} more"
    return names


def _display_name(location: str, path: pathlib.Path) -> str:
    if is_bucket(location):
        return f"gs://{path.relative_to(cache.folder() / 'objects')}"
    return str(path)
