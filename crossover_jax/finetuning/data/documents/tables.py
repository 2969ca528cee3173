"""Reads CSV files, and finds the header of any table."""

import csv
import io
import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

from crossover_jax.finetuning.data.documents.sources import MAX_ROW, BadInput, Rows, Schema, too_large
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.column_roles import normalize_name
from crossover_jax.trainer.processes import changes

DELIMITERS = ",;\t|"
NO_DELIMITER = "\x1f"  # a dummy delimiter for a single column, whose cells may have unquoted commas
TITLE_LINES = 20  # the most lines that may precede the header
SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # Excel's way to declare the delimiter
COLUMN_NAME = re.compile(r"[^\s]{0,40}( [^\s]{1,40}){0,3}")  # up to four words, unlike a part of a sentence


class Header(NamedTuple):
    """The line of a CSV file that names the columns."""

    line: int
    names: list[str]
    delimiter: str


def read_csv(blocks: Iterator[str], schema: Schema, account: Account) -> Rows:
    """Yield `(line number, row as a dict)` for each row of CSV text. Raises `BadInput`."""
    lines = itertools.chain.from_iterable(_split_lines(blocks))
    top = list(itertools.islice(lines, TITLE_LINES + 1))
    if not "".join(top).strip():
        return
    header = choose_header(_list_header_candidates(top), schema, account)
    keys = make_names_unique(header.names)
    if csv.field_size_limit() < MAX_ROW:
        changes.undo_later(csv.field_size_limit, csv.field_size_limit(MAX_ROW))
    is_spaced = all(name.startswith(" ") for name in header.names[1:]) and len(header.names) > 1
    body = itertools.chain(top[header.line :], lines)
    reader = csv.reader(body, delimiter=header.delimiter, skipinitialspace=is_spaced, strict=True)
    line = header.line + 1
    try:
        for cells in reader:
            if cells == header.names:  # concatenated files repeat their header
                account.note("line", "left out for repeating the header", line)
            elif "".join(cells).strip(" \t\x1a"):
                if len(cells) != len(keys):
                    _require_header_width(header, cells, line)
                yield line, dict(zip(keys, cells, strict=False))
            line = header.line + reader.line_num + 1
    except csv.Error as error:
        if "field limit" in str(error):
            raise too_large(line) from None
        cause = f"the row's quotes do not match ({error}): put the cell in quotes, and double those inside it"
        raise BadInput(cause, line) from None


def looks_like_table(beginning: str, schema: Schema) -> bool:
    """Return whether the beginning of a text file is a table with columns that we know, and not prose.

    Single words in the first line suffice. Names of several words, or below titles, need a row of as many cells.
    """
    top = beginning.lstrip("\n").split("\n", TITLE_LINES + 2)[: TITLE_LINES + 2]
    if SEPARATOR_LINE.fullmatch(top[0]):
        return True
    for number, line in enumerate(top[: TITLE_LINES + 1]):
        for delimiter in DELIMITERS:
            names = tuple(_parse_column_names(line, delimiter))
            if len(names) < 2 or not schema.is_header(names):
                continue
            if number == 0 and all(re.fullmatch(r"\w*", name) for name in names):
                return True
            # A spreadsheet pads its titles with delimiters, or has few of them. Prose may quote a table further down.
            above = [other for other in top[:number] if other.strip() and delimiter not in other]
            below = next(
                csv.reader((f"{row[: 2**16]}\n" for row in top[number + 1 :] if row.strip()), delimiter=delimiter), []
            )
            is_header = all(COLUMN_NAME.fullmatch(name.strip()) for name in names) and len(below) == len(names)
            is_prose = any(name.startswith(" ") for name in names)  # as in a sentence, or a table of Markdown
            if is_header and not is_prose and len(above) <= (2 if delimiter == "\t" else 0):
                return True
    return False


def choose_header(candidates: list[Header], schema: Schema, account: Account) -> Header:
    """Return the first of a table's top lines that names columns that we know. Raises `BadInput`."""
    for header in candidates:
        if schema.is_header(tuple(header.names)) and not _is_below_a_header(header, candidates, schema):
            _require_distinct_columns(header, schema)
            if titles := {other.line for other in candidates if other.line < header.line}:
                account.note("line", "above the header, not used", min(titles), count=len(titles))
            if len(header.names) == 1:
                return header._replace(delimiter=NO_DELIMITER)
            return header
    if not candidates:
        raise BadInput("the table has no header: name its columns in the first line", 1)
    raise schema.unknown(candidates[0].names, candidates[0].line)


def make_names_unique(names: list[str]) -> list[str]:
    """Add the position to empty and repeated column names, so that none hides another.

    >>> make_names_unique(["", "text", "note", "note"])
    ['#1', 'text', 'note', 'note#4']
    """
    first_indices = {name: index for index, name in reversed(list(enumerate(names)))}
    return [
        name if name.strip() and first_indices[name] == index else f"{name.strip()}#{index + 1}"
        for index, name in enumerate(names)
    ]


def _split_lines(blocks: Iterator[str]) -> Iterator[list[str]]:
    """Yield the complete lines of each block of text. Unlike `splitlines`, this splits only at line feeds."""
    number = 1
    unfinished = ""
    for block in blocks:
        whole, newline, rest = block.rpartition("\n")
        if newline:
            lines = io.StringIO(unfinished + whole + newline).readlines()
            yield lines
            number += len(lines)
            unfinished = ""
        unfinished += rest
        if len(unfinished) > MAX_ROW:
            raise too_large(number)
    if unfinished:
        yield [unfinished]


def _list_header_candidates(top: list[str]) -> list[Header]:
    """Split each of the top lines at each possible delimiter."""
    delimiters = DELIMITERS
    candidates = []
    for number, line in enumerate(top, 1):
        if declared := SEPARATOR_LINE.fullmatch(line):
            delimiters = declared[1]
        elif line.strip():
            headers = [Header(number, _parse_column_names(line, delimiter), delimiter) for delimiter in delimiters]
            headers.sort(key=lambda header: len(header.names), reverse=True)
            candidates.extend(headers)
    return candidates


def _is_below_a_header(header: Header, candidates: list[Header], schema: Schema) -> bool:
    """Return whether a supposed header is a data row, such as `7,text,Hello` below `id,type,body`.

    An earlier line that fills all columns is the real header, since a title would not fill them. But a
    row of data hardly has two cells such as "Question" and "Answer", so above these it is metadata.
    """
    if sum(map(schema.is_known, header.names)) >= min(2, len(header.names)):
        return False
    above = [other.names for other in candidates if other.line < header.line and other.delimiter == header.delimiter]
    # pandas leaves the name of its first column empty.
    return any(len(names) == len(header.names) and all(map(str.strip, names[1:])) for names in above)


def _parse_column_names(line: str, delimiter: str) -> list[str]:
    cells = next(csv.reader([line[: 2**16].rstrip("\n")], delimiter=delimiter))
    return [cell.replace('"', "") for cell in cells]  # the csv module keeps quotes that follow a space


def _require_distinct_columns(header: Header, schema: Schema) -> None:
    names = [normalize_name(name) for name in header.names]
    for name in names:
        if name and schema.is_known(name) and names.count(name) > 1:
            raise BadInput(f"the table must have one column `{name}`, got {names.count(name)}: remove one", header.line)


def _require_header_width(header: Header, cells: list[str], line: int) -> None:
    """Raise `BadInput` for too many or too few cells: the row has lost its quotes, so no cell can be trusted."""
    surplus = [*cells[len(header.names) :], *header.names[len(cells) :]]
    if any(cell.strip() for cell in surplus):
        raise BadInput(
            f"the row must have {len(header.names)} cells like the header, got {len(cells)}: put cells with "
            f"{header.delimiter!r} or line breaks in quotes",
            line,
        )
