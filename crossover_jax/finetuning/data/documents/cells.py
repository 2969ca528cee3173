"""Converts the cells of a table to text, JSON or numbers, whichever file format held them."""

import ast
import json
import math
import operator
import re
from collections.abc import Iterator, Sequence
from typing import Any

from crossover_jax.finetuning.data.documents.sources import MAX_ROW, BadInput, too_large
from crossover_jax.trainer.data.column_roles import as_flag

YES = ("true", "yes", "good", "desirable", "chosen", "accepted", "correct", "wahr", "vrai", "verdadero")
NO = ("false", "no", "bad", "undesirable", "rejected", "incorrect", "wrong", "falsch", "faux", "falso")
# numpy prints no commas between the elements of an array, and `array([...], dtype=object)` for one inside it.
NUMPY_PRINT = re.compile(
    r"""(?P<element>'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+"|})(?P<gap>\s+(?=['"{]))?|array(?=\()|,\s*dtype=\w+(?=\))"""
)


def is_empty(cell: Any) -> bool:
    if isinstance(cell, str):
        return not cell or cell.isspace()
    if isinstance(cell, float):
        return math.isnan(cell)  # how pandas writes a missing value
    return cell is None or cell == []


def are_filled(column: Sequence[Any]) -> list[bool]:
    """Return for each cell whether it is non-empty, with fast paths for strings and numbers."""
    types = set(map(type, column))
    if types == {str}:
        return list(map(bool, map(str.lstrip, column)))
    if types <= {int, float}:
        return list(map(operator.eq, column, column))  # false for NaN
    return [not is_empty(cell) for cell in column]


def to_text(column: str, cell: Any) -> str:
    """Convert a cell to a string. A number reads as it would in a CSV file. Raises `BadInput`."""
    if isinstance(cell, bytes):
        try:
            cell = cell.decode()
        except UnicodeDecodeError:
            raise BadInput(f"`{column}` must be text, got bytes that are not UTF-8: save it as strings") from None
    if isinstance(cell, str):
        if len(cell) > MAX_ROW:
            raise too_large()
        return cell
    if is_empty(cell):
        return ""
    if isinstance(cell, list | dict):
        part = 0 if isinstance(cell, list) else next(iter(cell), "KEY")
        flag = as_flag({f"{column}.{part}": "ROLE"})
        raise BadInput(
            f"`{column}` must be a string, got {shown(cell)}: save one row per document (in pandas, with "
            f"orient='records'), or give a part of it a role, as in {flag}"
        )
    return str(cell)


def parse(column: str, cell: Any, kind: type) -> Any:
    """Parse a cell into a list or dict, from JSON or from the Python literal that pandas writes. Raises `BadInput`."""
    if isinstance(cell, kind):
        return cell
    wanted = f"`{column}` must be a JSON {'list' if kind is list else 'object'}"
    if isinstance(cell, str | bytes):
        try:
            cell = _parse_json_or_literal(to_text(column, cell))
        except ValueError as error:
            raise BadInput(f"{wanted}, got {shown(cell)} ({error}): write it with `json.dumps`") from None
    if not isinstance(cell, kind):
        raise BadInput(f"{wanted}, got {shown(cell)}: correct the row")
    return cell


def try_parse(cell: Any) -> Any:
    """Parse a string that holds a list or dict. Any other cell is returned unchanged."""
    if not isinstance(cell, str) or not cell.lstrip().startswith(("[", "{")):
        return cell
    try:
        value = _parse_json_or_literal(cell)
    except ValueError:
        return cell
    return value if isinstance(value, list | dict) else cell


def as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def to_number(cell: Any) -> float | None:
    """Convert a cell to a float, or None if it is no number. Yes is 1 and no is 0, in several languages.

    >>> to_number(False), to_number(" TRUE"), to_number("0.5"), to_number("sports")
    (0.0, 1.0, 0.5, None)
    """
    if isinstance(cell, str):
        word = cell.strip().lower()
        if word in YES or word in NO:
            return float(word in YES)
    try:
        return float(cell)
    except (TypeError, ValueError, OverflowError):
        return None


def strings(value: Any) -> Iterator[str]:
    """Yield all strings in a nested value, except the keys of dicts."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple):
        for part in value.values() if isinstance(value, dict) else value:
            yield from strings(part)


def is_prose(value: Any) -> bool:
    """Return whether a value holds a sentence, unlike an id, a date or a URL. Chinese and Japanese have no spaces."""
    if isinstance(value, str):
        return len(value) >= 20 and (value.count(" ", 0, 400) >= 5 or not value.isascii())
    return isinstance(value, dict | list) and any(map(is_prose, strings(value)))


def shown(value: Any) -> str:
    """Return a short `repr` of a value, for an error message."""
    return shorten(repr(value), 60)


def shorten(line: str, width: int) -> str:
    line = line[: width + 1].replace("\n", " ").encode(errors="replace").decode()
    return line if len(line) <= width else line[: width - 3] + "..."


def _parse_json_or_literal(cell: str) -> Any:
    try:
        return json.loads(cell, strict=False)
    except (ValueError, RecursionError) as error:
        try:
            return ast.literal_eval(NUMPY_PRINT.sub(_as_python, cell.strip()))
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            raise ValueError(str(error)) from None


def _as_python(printed: re.Match) -> str:
    """Rewrite one matched piece of a printed numpy array in the syntax of a Python literal."""
    return (printed["element"] or "") + ("," if printed["gap"] else "")
