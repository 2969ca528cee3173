"""Reads and appends rows of results in CSV files that several runs share.

A process may be killed while it writes. Earlier rows survive, and an unfinished line is ignored.
"""

import csv
import os
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Row = dict[str, Any]


def read(path: pathlib.Path, parse: Callable[[str], Any] | None = None) -> list[Row]:
    """Read the complete rows of a CSV file as dicts.

    `parse` (default: `number`) converts each cell, except in the text columns "arm" and "made_with".

    The result is empty if the file does not exist.
    """
    if not path.exists():
        return []
    lines = path.read_text().splitlines(keepends=True)
    complete_lines = [line for line in lines if line.endswith("\n")]
    return [
        {name: text if name in ("arm", "made_with") else (parse or number)(text) for name, text in row.items()}
        for row in csv.DictReader(complete_lines)
        # `DictReader` uses None as the key of surplus cells, and as the value of missing ones.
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
            os.truncate(path, size)  # undo a partial write, which would look like the run's complete results
        raise


def drop_unfinished(path: pathlib.Path) -> None:
    """Remove a last line that a dying process left unfinished; otherwise the next row would be appended to it."""
    if path.exists() and not (text := path.read_bytes()).endswith(b"\n"):
        os.truncate(path, text.rfind(b"\n") + 1)
