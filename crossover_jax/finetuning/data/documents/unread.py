"""Decides which files of a folder are not read as text, and counts them towards the limit of lost data."""

import contextlib
import itertools
import pathlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.finetuning.data import file_kinds, hub_datasets
from crossover_jax.finetuning.data.documents import cells, formats
from crossover_jax.finetuning.data.documents.formats import FORMATS
from crossover_jax.finetuning.data.documents.kinds import MAPPING
from crossover_jax.finetuning.data.documents.layouts import UnknownColumns
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import BadInput, Source
from crossover_jax.finetuning.data.file_kinds import FEW_FILES
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import split_of
from crossover_jax.trainer.quoting import one_line

# What Office and the library `datasets` write beside the data. `map` leaves the caches.
BY_PRODUCTS = re.compile(r"(dataset_infos?|dataset_dict)\.json|~\$.*|cache-[0-9a-f]{16}.*\.arrow")
PROGRAM_FILES = ("config.json", "metadata.json", "state.json", "requirements.txt")
DESCRIPTIONS = re.compile(r"(readme|licen[cs]e|copying|changelog|citation)(\.\w+)?")
DOCUMENTS = (".pdf", ".doc", ".docx", ".odt", ".rtf", ".epub", ".zip", ".tar")  # binary files that may hold text
PROGRAMS = re.compile(r"makefile|dockerfile|.*\.(py|ipynb|sh|bat|js|css|ya?ml|toml|cfg|ini)")
FEW_BYTES = 2**15  # even the smallest data may come with `FEW_FILES` scripts or descriptions of this size in all
MAX_NAMED_FILES = 10  # the most file names that the data report lists for each reason


class Reason(NamedTuple):
    """Why a file is not read."""

    cause: str
    advice: str = ""  # how to have it read. A file without advice has no text to lose, and does not count.
    spares_few: bool = False  # whether a few small files do not count either


ABOUT_THE_DATA = Reason("about the data")
UNKNOWN_COLUMNS = Reason("unknown columns", f"to train on them, give their columns roles with {MAPPING}")


def size(sources: Sequence[Source]) -> int:
    """Return the bytes of these files. The Hub lists no sizes, so its files count as one each."""
    return sum(1 if hub_datasets.is_hub(source.name) else source.path.stat().st_size for source in sources)


def is_prose(source: Source) -> bool:
    """Return whether a file's suffix is that of plain text, or at least of no table."""
    return FORMATS.get(source.suffix, "plain") == "plain"


def find(sources: Sequence[Source], root: pathlib.Path, reading: Reading, *, any_suffix: bool) -> dict[Source, Reason]:
    """Return those of the files below `root` that are not read. `any_suffix` says that the user has named theirs."""
    unread = {}
    for source in sources:
        if BY_PRODUCTS.fullmatch(source.plain_name) or "__MACOSX" in source.path.parts:
            unread[source] = ABOUT_THE_DATA
        elif source.plain_name in PROGRAM_FILES:
            unread[source] = Reason(f"named {source.plain_name}", "to train on them, rename them", spares_few=True)
        elif not any_suffix and source.suffix not in FORMATS:
            unread[source] = _explain_suffix(source)
    rest = [source for source in sources if source not in unread]
    unread |= _find_unknown_tables(rest, reading)
    unread |= dict.fromkeys(_find_descriptions([each for each in rest if each not in unread], root), ABOUT_THE_DATA)
    return unread | dict(_find_exported_originals([each for each in rest if each not in unread], reading))


def report(unread: Mapping[Reason, Sequence[Source]], account: Account) -> None:
    """Add the files that are not read to the data report. Those that count are doubts, the largest first."""
    for reason, sources in sorted(unread.items(), key=lambda item: -size(item[1]) if item[0].advice else 0):
        fate = f"not read ({reason.cause}): {join_names(sources, MAX_NAMED_FILES)}"
        if not reason.advice or (reason.spares_few and _are_few(sources)):
            account.note("file", fate, None, count=len(sources))
        elif hub_datasets.is_hub(sources[0].name):
            account.doubt("unread", "file", fate, None, count=len(sources), advice=reason.advice)
        else:
            account.doubt("unread", "byte", f"in files {fate}", None, count=size(sources), advice=reason.advice)


def join_names(sources: Sequence[Source], limit: int = 3) -> str:
    """Join the first few file names for a message."""
    names = ", ".join(one_line(source.name) for source in sources[:limit])
    if len(sources) > limit:
        return f"{names} and {len(sources) - limit:,} more"
    return names


def _are_few(sources: Sequence[Source]) -> bool:
    return len(sources) <= FEW_FILES and size(sources) <= FEW_BYTES


def _are_mostly_tables(sources: Sequence[Source]) -> bool:
    return 2 * size([source for source in sources if not is_prose(source)]) > size(sources)


def _explain_suffix(source: Source) -> Reason:
    cause = f"suffix {source.suffix}" if source.suffix else "no suffix"
    is_remote = hub_datasets.is_hub(source.name)  # and so its size and content are unknown
    if source.suffix in DOCUMENTS:
        return Reason(cause, "to train on them, save their text as .txt", spares_few=is_remote)
    if DESCRIPTIONS.fullmatch(source.plain_name) and not source.suffix:
        return ABOUT_THE_DATA
    compression = source.path.name[len(source.plain_name) :]
    if file_kinds.is_medium(source.plain_name) or (
        not (is_remote or compression) and file_kinds.is_binary(source.path)
    ):
        return Reason(cause)
    remedy = (
        f"name a pattern such as '**/*{source.suffix}{compression}'" if source.suffix else "add .txt to their names"
    )
    return Reason(cause, f"to train on them, {remedy}", is_remote or bool(PROGRAMS.fullmatch(source.plain_name)))


def _find_descriptions(sources: Sequence[Source], root: pathlib.Path) -> list[Source]:
    """Find the files such as README.md that describe the data. Among pages, long and nested ones are pages too."""
    named = [source for source in sources if DESCRIPTIONS.fullmatch(source.plain_name)]
    others = list(set(sources) - set(named))
    if _are_mostly_tables(others):
        return named
    own = [source for source in named if source.path.absolute().parent == root]
    return own if _are_few(own) or 100 * size(own) <= size(others) else []


def _find_unknown_tables(sources: Sequence[Source], reading: Reading) -> dict[Source, Reason]:
    """Find the JSON and CSV files that do not begin with a record, such as package.json among pages.

    Those that are most of the data, or a split of a set of tables, are read: the error suggests roles for them.
    """
    local = [source for source in sources if not hub_datasets.is_hub(source.name)]
    unknown = {}
    for source in [each for each in local if not split_of(each.plain_name)] if _are_mostly_tables(local) else local:
        if FORMATS.get(source.suffix) in ("json", "csv") and (reason := _explain_first_row(source, reading)):
            unknown[source] = reason
    return unknown if 2 * size(list(unknown)) < size(local) else {}


def _explain_first_row(source: Source, reading: Reading) -> Reason | None:
    try:
        for row in itertools.islice(_read_rows(source, reading), 1):
            reading.reader(has_template=True).document(row, [])
    except UnknownColumns:
        return UNKNOWN_COLUMNS
    except (BadInput, OSError, RecursionError):  # a damaged file is no guess: its reader says how to mend it
        pass
    return None


def _find_exported_originals(sources: Sequence[Source], reading: Reading) -> Iterator[tuple[Source, Reason]]:
    """Yield the workbooks and Arrow files that also exist in another format, as faq.xlsx beside faq.csv."""
    tables = ("csv", "json", "parquet")
    exports = {source.path.with_suffix(""): source for source in sources if FORMATS.get(source.suffix) in tables}
    for source in sources:
        if FORMATS.get(source.suffix) in ("workbook", "arrow") and (export := exports.get(source.path.with_suffix(""))):
            if hub_datasets.is_hub(source.name) or _sketch(source, reading) == _sketch(export, reading):
                yield source, Reason("also in another format")
            else:
                yield source, Reason("named like a table with other rows", "to train on both, rename one")


def _sketch(source: Source, reading: Reading) -> tuple[int, str] | None:
    """Return a table's number of rows and the longest text of its first, which an export keeps. None if damaged."""
    try:
        rows = _read_rows(source, reading)
        longest = max(cells.strings(next(rows, "")), key=len, default="")
        return sum(1 for _ in rows), longest
    except (BadInput, OSError):
        return None


def _read_rows(source: Source, reading: Reading) -> Iterator[Any]:
    with contextlib.closing(
        formats.read(source, lambda _: None, reading.schema(), Account(), reading.encoding)
    ) as rows:
        yield from (row for _, row in rows)
