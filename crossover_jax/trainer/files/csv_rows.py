"""Rows of results in CSV files. Each run appends its own.

A process may be killed while it writes. Earlier rows survive, and an unfinished line is ignored.
"""

import csv
import os
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Row = dict[str, Any]


def read(path: pathlib.Path, parse: Callable[[str], Any] | None = None) -> list[Row]:
    """Read a CSV file's complete rows. `parse` (default: `number`) converts all cells but names and digests.

    Empty if the file does not exist.
    """
    if not path.exists():
        return []
    lines = path.read_text().splitlines(keepends=True)
    whole = [line for line in lines if line.endswith("\n")]
    return [
        {name: text if name in ("arm", "made_with") else (parse or number)(text) for name, text in row.items()}
        for row in csv.DictReader(whole)
        if None not in row and None not in row.values()
    ]


def number(text: str) -> Any:
    """Parse a cell as an integer or a float, or else return its text.

    >>> number("8"), number("0.5"), number("crossover")
    (8, 0.5, 'crossover')
    """
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return text


def append(path: pathlib.Path, rows: Sequence[Mapping[str, Any]], columns: Sequence[str]) -> None:
    """Append rows, after a line of column names if the file is new. An older file keeps its own columns.

    Raises `ValueError`, and writes nothing, if a row has a cell for a column that the file lacks.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    drop_unfinished(path)
    size = path.stat().st_size if path.exists() else 0
    if size:
        with open(path, newline="") as file:
            columns = next(csv.reader(file))
    try:
        with open(path, "a", newline="") as file:
            writer = csv.DictWriter(file, columns)
            if not size:
                writer.writeheader()
            writer.writerows(rows)
    except (OSError, ValueError):
        if path.exists():
            os.truncate(path, size)  # some rows of a run would pass for all of them
        raise


def drop_unfinished(path: pathlib.Path) -> None:
    """Remove a last line that a dying process left unfinished; otherwise the next row would be appended to it."""
    if path.exists() and not (text := path.read_bytes()).endswith(b"\n"):
        os.truncate(path, text.rfind(b"\n") + 1)
