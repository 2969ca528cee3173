"""Which format a file has, and its rows in any of them."""

import contextlib
import itertools
import json
import re
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

from crossover_jax.trainer.data.documents import columns, json_rows, tables
from crossover_jax.trainer.data.documents.sources import BadInput, Source, read_bytes, read_text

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
}
NOT_TEXT = {  # by their first bytes
    b"PK\x03\x04": "a ZIP archive, or a file of Excel or Word: unpack it, or save it as CSV or plain text",
    b"\xd0\xcf\x11\xe0": "a file of Excel or Word: save it as CSV or plain text",
    b"%PDF-": "a PDF file: extract its text",
    b"ARROW1": "an Arrow file: save the data set with `to_parquet`",
    b"\xff\xff\xff\xff": "an Arrow file: save the data set with `to_parquet`",
    b"version https://git-lfs": "a pointer of Git LFS: fetch the data with `git lfs pull`",
    b"PAR1\x15": "a compressed Parquet file: decompress it",
}
LOOKS_LIKE_JSON = re.compile(r'\s*(\[\s*)?{\s*"')


class Plain(NamedTuple):
    """The only row of a file of plain text, which may be too large to hold."""

    blocks: Iterator[str]


def unit(source: Source) -> str:
    """What the numbers of `read` count."""
    return "row" if _is_parquet(source) else "line"


def read(source: Source, advance: Callable[[int], None]) -> Generator[tuple[int, Any], None, None]:
    """The rows of a file with their numbers. `advance` is told the bytes that are read. Raises `BadInput`."""
    if _is_parquet(source):
        yield from tables.read_parquet(source.path, advance)
        return
    with contextlib.closing(read_bytes(source.path, advance)) as data:
        first_bytes = next(data, b"")
        for magic, what in NOT_TEXT.items():
            if first_bytes.startswith(magic):
                raise BadInput(f"the file must be text, JSON, CSV or Parquet, got {what}")
        blocks = read_text(itertools.chain([first_bytes], data))
        beginning = next(blocks, "")
        blocks = itertools.chain([beginning], blocks)
        name = _format(source, beginning)
        if name == "json":
            yield from json_rows.read(blocks)
        elif name == "csv":
            yield from tables.read_csv(blocks)
        else:
            yield 1, Plain(blocks)


def _is_parquet(source: Source) -> bool:
    with open(source.path, "rb") as file:
        magic = file.read(5)
    if source.suffix == ".parquet":
        return magic.startswith(b"PAR1")
    return magic == b"PAR1\x15"  # with the first byte of a page, since a text could begin with these letters


def _format(source: Source, beginning: str) -> str:
    """By the suffix, unless the first line plainly says otherwise: nobody wants to train on braces and headers."""
    declared = FORMATS.get(source.suffix)
    if declared == "parquet" and beginning:
        raise BadInput("the file must be Parquet, as its name says, and is text: rename it, or download it again")
    if declared in ("json", "csv"):
        return declared
    first_line = beginning.lstrip().partition("\n")[0]
    if LOOKS_LIKE_JSON.match(beginning) and (declared is None or _is_json_row(first_line)):
        return "json"
    for delimiter in tables.DELIMITERS:
        names = tuple(name.strip('"') for name in first_line.split(delimiter))
        if len(names) > 1 and all(re.fullmatch(r"\w*", name) for name in names) and columns.has_layout(names):
            return "csv"  # Excel calls a table with tabs .txt
    return "plain"


def _is_json_row(line: str) -> bool:
    try:
        row = json.loads(line)
    except (ValueError, RecursionError):
        return False
    return isinstance(row, dict) and columns.has_layout(tuple(row))
