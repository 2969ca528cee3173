"""Detects a file's format, and reads its rows."""

import contextlib
import dataclasses
import itertools
import json
import pathlib
import re
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, NamedTuple

from crossover_jax.finetuning.data.documents import cells, code_pages, json_rows, spreadsheets, tables
from crossover_jax.finetuning.data.documents.sources import BadInput, Rows, Schema, Source, read_bytes, read_text
from crossover_jax.trainer.data.account import Account

FORMATS = {
    ".txt": "plain",
    ".text": "plain",
    ".md": "plain",
    ".markdown": "plain",
    ".rst": "plain",
    ".json": "json",
    ".jsonl": "json",
    ".ndjson": "json",
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "parquet",
    ".pq": "parquet",
    ".arrow": "arrow",
    ".feather": "arrow",
    **dict.fromkeys((".xlsx", ".xlsm", ".xlsb", ".xls", ".ods"), "workbook"),
}
NOT_TEXT = {  # by their first bytes
    b"PK\x03\x04": "a ZIP archive, or a file of Word: unpack it, or save it as plain text",
    b"\xd0\xcf\x11\xe0": "a file of Word: save it as plain text",
    b"%PDF-": "a PDF file: extract its text",
    b"ARROW1": "a compressed Arrow file: decompress it",
    b"\xff\xff\xff\xff": "a compressed Arrow file: decompress it",
    b"version https://git-lfs": "a pointer of Git LFS: fetch the data with `git lfs pull`",
    b"PAR1\x15": "a compressed Parquet file: decompress it",
    b"\x1f\x8b": "a file of gzip: add .gz to its name, or decompress it",
    b"BZh91AY&SY": "a file of bzip2: add .bz2 to its name, or decompress it",
    b"\xfd7zXZ\0": "a file of xz: add .xz to its name, or decompress it",
    b"\x28\xb5\x2f\xfd": "a file of zstd: add .zst to its name, or decompress it",
}
LOOKS_LIKE_JSON = re.compile(r'\s*(\[\s*)?{\s*"')


class Plain(NamedTuple):
    """A plain-text file as a single row. It is streamed in blocks, because it may not fit into memory."""

    blocks: Iterator[str]


def unit(source: Source) -> str:
    """Return "row" or "line": the unit in which messages give positions in this file."""
    return "row" if _detect_binary_format(source) else "line"


def table_rows(
    path: pathlib.Path,
    name: str,
    *,
    is_header: Callable[[tuple[str, ...]], bool],
    encoding: str | None = None,
    account: Account | None = None,
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the numbered rows of any table, such as one of image labels, with all columns.

    Raises `ValueError` with the file's name and the line or row.
    """

    def unknown(columns: Iterable[str], number: int | None) -> BadInput:
        names = cells.shorten(", ".join(f"`{column}`" for column in columns), 200)
        return BadInput(
            f"the columns must be known, got {names}: give them roles with --config.dataset.columns", number
        )

    schema = Schema(is_header, bool, lambda _, first: isinstance(first, dict) and is_header(tuple(first)), unknown)
    source = Source(path, name)
    file_report = Account()
    try:
        for number, row in read(source, lambda _: None, schema, file_report, code_pages.normalize_encoding(encoding)):
            if not isinstance(row, dict):
                raise BadInput("the file must be a table: name its columns, in a header or as keys", number)
            yield number, row
    except BadInput as error:
        raise error.located(source, unit(source)) from None
    if account is not None:
        for entry in file_report:
            account.add(dataclasses.replace(entry, first=describe_position(source, entry.first)))


def describe_position(source: Source, number: int | None) -> str:
    """Format a position in a file for a message, as in "a.csv, line 3"."""
    return source.name if number is None else f"{source.name}, {unit(source)} {number}"


def read(
    source: Source, advance: Callable[[int], None], schema: Schema, account: Account, encoding: str | None = None
) -> Generator[tuple[int, Any], None, None]:
    """Yield the rows of a file with their numbers. Raises `BadInput`.

    `advance` is a progress callback that takes a number of bytes. Notes on content outside the rows go into the data
    report `account`, with a line or row number as their location.
    """
    if file_format := _detect_binary_format(source):
        yield from _read_binary(file_format, source.path, advance, schema, account)
        return
    with contextlib.closing(read_bytes(source.path, advance)) as data:
        first_bytes = next(data, b"")
        for magic, description in NOT_TEXT.items():
            if first_bytes.startswith(magic):
                raise BadInput(f"the file must be text, JSON or a table, got {description}")
        blocks = read_text(itertools.chain([first_bytes], data), encoding, account)
        beginning = next(blocks, "")
        blocks = itertools.chain([beginning], blocks)
        file_format = _detect_text_format(source, beginning, schema)
        if file_format == "json":
            yield from json_rows.read(blocks, schema, account)
        elif file_format == "csv":
            yield from tables.read_csv(blocks, schema, account)
        else:
            yield 1, Plain(blocks)


def _read_binary(
    name: str, path: pathlib.Path, advance: Callable[[int], None], schema: Schema, account: Account
) -> Rows:
    if name == "workbook":
        advance(path.stat().st_size)
        return spreadsheets.read(path, schema, account)
    try:
        from crossover_jax.finetuning.data.documents import arrow
    except ImportError:
        raise BadInput("this format needs a further package: run `pip install pyarrow`") from None
    return (arrow.read_parquet if name == "parquet" else arrow.read_arrow)(path, advance, schema)


def _detect_binary_format(source: Source) -> str | None:
    with open(source.path, "rb") as file:
        magic = file.read(8)
    # Text could also begin with "PAR1", so other suffixes also need the first byte of a Parquet page header.
    if magic.startswith(b"PAR1" if source.suffix == ".parquet" else b"PAR1\x15"):
        return "parquet"
    if magic.startswith((b"ARROW1\0", b"\xff\xff\xff\xff")):
        return "arrow"
    if magic.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")) and FORMATS.get(source.suffix) in ("workbook", "csv"):
        return "workbook"
    return None


def _detect_text_format(source: Source, beginning: str, schema: Schema) -> str:
    """Choose "json", "csv" or "plain" by the suffix, unless the first line clearly shows another format.

    The first line is checked so that misnamed JSON or CSV is not trained on with its braces and headers.
    """
    declared = FORMATS.get(source.suffix)
    if declared in ("parquet", "arrow") and beginning:
        raise BadInput(
            f"the file must be {declared.title()}, as its name says, and is text: rename it, or download it again"
        )
    if declared == "workbook":  # many programs export delimited text with a workbook's suffix
        return "csv"
    if declared in ("json", "csv"):
        return declared
    first_line = beginning.lstrip().partition("\n")[0]
    if LOOKS_LIKE_JSON.match(beginning) and (declared is None or _is_json_row(first_line, schema)):
        return "json"
    return "csv" if tables.looks_like_table(beginning, schema) else "plain"  # Excel saves tables as .txt too


def _is_json_row(line: str, schema: Schema) -> bool:
    try:
        row = json.loads(line)
    except (ValueError, RecursionError):
        return False
    return isinstance(row, dict) and schema.is_header(tuple(row))
