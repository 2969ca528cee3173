"""Rows of CSV and Parquet files."""

import csv
import io
import itertools
import pathlib
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from crossover_jax.trainer.data.documents import columns
from crossover_jax.trainer.data.documents.sources import BLOCK, MAX_ROW, BadInput, too_large

Rows = Iterator[tuple[int, Any]]
DELIMITERS = ",;\t|"
NO_DELIMITER = "\x1f"  # for a single column, whose cells a spreadsheet may have left unquoted in spite of commas
TITLE_LINES = 20  # that may stand above the header
SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # Excel's
PARQUET_ROWS = 256  # that are converted at a time


class Header(NamedTuple):
    """The line of a CSV file that names the columns."""

    line: int
    names: list[str]
    delimiter: str


def read_csv(blocks: Iterator[str]) -> Rows:
    """The rows with the lines in which they begin. Raises `BadInput`."""
    lines = itertools.chain.from_iterable(_lines(blocks))
    top = list(itertools.islice(lines, TITLE_LINES + 1))
    if not "".join(top).strip():
        return
    header = _header(top)
    csv.field_size_limit(max(MAX_ROW, csv.field_size_limit()))
    is_spaced = all(name.startswith(" ") for name in header.names[1:]) and len(header.names) > 1
    body = itertools.chain(top[header.line :], lines)
    reader = csv.reader(body, delimiter=header.delimiter, skipinitialspace=is_spaced, strict=True)
    line = header.line + 1
    try:
        for cells in reader:
            if any(cell.strip(" \t\x1a") for cell in cells) and cells != header.names:  # joined files repeat it
                yield line, _row(header, cells, line)
            line = header.line + reader.line_num + 1
    except csv.Error as error:
        if "field limit" in str(error):
            raise too_large(line) from None
        cause = f"the row's quotes do not match ({error}): put the cell in quotes, and double those inside it"
        raise BadInput(cause, line) from None


def read_parquet(path: pathlib.Path, advance: Callable[[int], None]) -> Rows:
    """The rows with their numbers. Only the columns that we know are read. Raises `BadInput`."""
    import pyarrow
    import pyarrow.parquet

    size = path.stat().st_size
    try:
        with pyarrow.parquet.ParquetFile(path, buffer_size=BLOCK, pre_buffer=False) as file:
            names = file.schema_arrow.names
            if not columns.has_layout(tuple(names)):
                raise columns.unknown_columns(names)
            wanted = [name for name in names if columns.normalized(name) in columns.KNOWN]
            number = 0
            for batch in file.iter_batches(PARQUET_ROWS, columns=wanted, use_threads=False):
                advance(size * len(batch) // file.metadata.num_rows)
                for row in batch.to_pylist(maps_as_pydicts="strict"):
                    number += 1
                    yield number, {name: _without_nulls(cell) for name, cell in row.items()}
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError) as error:
        cause = str(error).strip().partition("\n")[0].rstrip(".")
        raise BadInput(f"the file is damaged or is not Parquet ({cause}): copy or download it again") from None


def _without_nulls(cell: Any) -> Any:
    """Parquet gives each object of a column the keys of all others, and a template would print them."""
    if isinstance(cell, list):
        return [_without_nulls(value) for value in cell]
    if isinstance(cell, dict):
        return {key: _without_nulls(value) for key, value in cell.items() if value is not None or key == "content"}
    return cell


def _lines(blocks: Iterator[str]) -> Iterator[list[str]]:
    """The lines that each block completes. Unlike `splitlines`, this cuts at "\\n" only."""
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


def _header(top: list[str]) -> Header:
    """The first line that, cut at some delimiter, names columns that we know."""
    delimiters = DELIMITERS
    candidates = []
    for number, line in enumerate(top, 1):
        if declared := SEPARATOR_LINE.fullmatch(line):
            delimiters = declared[1]
        elif line.strip():
            headers = [Header(number, _names(line, delimiter), delimiter) for delimiter in delimiters]
            headers.sort(key=lambda header: len(header.names), reverse=True)
            candidates.extend(headers)
    for header in candidates:
        if columns.has_layout(tuple(header.names)) and not _is_below_a_header(header, candidates):
            _require_distinct(header)
            if len(header.names) == 1:
                return header._replace(delimiter=NO_DELIMITER)
            return header
    if not candidates:
        raise BadInput("the table has no header: name its columns in the first line", 1)
    raise columns.unknown_columns(candidates[0].names, candidates[0].line)


def _is_below_a_header(header: Header, candidates: list[Header]) -> bool:
    """Whether the line is a row, such as `7,text,Hello` below `id,type,body`. A title does not fill its columns."""
    if all(columns.normalized(name) in columns.KNOWN for name in header.names):
        return False
    above = [other.names for other in candidates if other.line < header.line and other.delimiter == header.delimiter]
    # pandas leaves the name of its first column empty.
    return any(len(names) == len(header.names) and all(map(str.strip, names[1:])) for names in above)


def _names(line: str, delimiter: str) -> list[str]:
    cells = next(csv.reader([line[: 2**16].rstrip("\n")], delimiter=delimiter))
    return [cell.replace('"', "") for cell in cells]  # quotes after a space are still there


def _require_distinct(header: Header) -> None:
    names = [columns.normalized(name) for name in header.names]
    for name in names:
        if name in columns.KNOWN and names.count(name) > 1:
            raise BadInput(f"the table must have one column `{name}`, got {names.count(name)}: remove one", header.line)


def _row(header: Header, cells: list[str], line: int) -> dict[str, str]:
    """A row with too many or too few cells has lost its quotes, so none of its cells can be trusted."""
    surplus = [*cells[len(header.names) :], *header.names[len(cells) :]]
    if any(cell.strip() for cell in surplus):
        raise BadInput(
            f"the row must have {len(header.names)} cells like the header, got {len(cells)}: put cells with "
            f"{header.delimiter!r} or line breaks in quotes",
            line,
        )
    return dict(zip(header.names, cells, strict=False))
