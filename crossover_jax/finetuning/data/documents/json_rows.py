"""Streams rows from a JSON file of any size: JSON Lines, a list, or an object that holds a list.

One parser reads all three, because files are often not what their suffix says.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from crossover_jax.finetuning.data.documents import cells
from crossover_jax.finetuning.data.documents.sources import MAX_ROW, BadInput, Rows, Schema, too_large
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.column_roles import normalize_name

NOT_BLANK = re.compile("[^ \t\n\xa0\ufeff\x1a]")  # concatenated files have byte order marks in between
# A value that ends or fails within this many characters of the buffer's end may continue in the next block.
LOOKAHEAD = 64
# Objects up to this many characters are parsed whole; larger ones are streamed, as they may hold all rows.
SMALL_OBJECT_LENGTH = 2**20
# These name the messages of a chat in some files, and the list of all rows in others.
CHAT_OR_ROWS = frozenset(("conversations", "contents", "chat", "dialog", "dialogue", "turns"))
DECODER = json.JSONDecoder()


class _Unfinished(Exception):
    """A JSON value is longer than the given character limit."""


class _Cursor:
    """A read position in a stream of JSON text. Text before the current value is discarded."""

    def __init__(self, blocks: Iterator[str]):
        self._blocks = blocks
        self._text = ""
        self._at = 0
        self._has_ended = False
        self.line = 1

    def peek(self) -> str:
        """Move to the next character that is not blank, and return it; "" at the end."""
        while True:
            match = NOT_BLANK.search(self._text, self._at)
            if match:
                self._move(match.start())
                return match[0]
            self._move(len(self._text))
            if self._has_ended:
                return ""
            self._refill_buffer(1)

    def take(self, character: str) -> bool:
        """Move past `character` if it is next."""
        if self.peek() != character:
            return False
        self._at += 1
        return True

    def expect(self, character: str) -> None:
        """Move past `character`, or raise `BadInput` if something else is next."""
        if not self.take(character):
            found = repr(self.peek()) if self.peek() else "the end of the file"
            raise BadInput(f"the file must be valid JSON, got {found} in place of {character!r}: correct it", self.line)

    def look(self, limit: int) -> tuple[Any, int]:
        """Parse the next value without moving, and return it with its end position.

        Raises `_Unfinished` if it is longer than `limit`.
        """
        while True:
            try:
                value, stop = DECODER.raw_decode(self._text, self._at)
                if self._has_ended or stop < len(self._text) - LOOKAHEAD:
                    if stop - self._at > limit:
                        raise _Unfinished
                    return value, stop
            except json.JSONDecodeError as error:
                may_go_on = error.msg.startswith("Unterminated") or error.pos >= len(self._text) - LOOKAHEAD
                if self._has_ended or not may_go_on:
                    raise self._make_syntax_error(error) from None
            except (RecursionError, ValueError):
                cause = "the row is nested too deeply, or has a number of thousands of digits: remove it"
                raise BadInput(cause, self.line) from None
            num_buffered = len(self._text) - self._at
            if num_buffered > limit + LOOKAHEAD:
                raise _Unfinished
            self._refill_buffer(
                min(num_buffered, limit + LOOKAHEAD - num_buffered) + 1
            )  # doubling keeps the repeated parsing linear

    def lines(self, schema: Schema) -> Rows:
        """Yield the buffered rows as long as each has its own line: the fast path for JSON Lines."""
        text = self._text
        while text.startswith("\n{", self._at):
            try:
                row, stop = DECODER.raw_decode(text, self._at + 1)
            except (ValueError, RecursionError):
                return
            if (
                stop - self._at > SMALL_OBJECT_LENGTH
                or text.find("\n", self._at + 1) != stop
                or not _is_row(row, schema)
            ):
                return
            self._at = stop
            self.line += 1
            yield self.line, row

    def skip(self, stop: int) -> None:
        """Move past a value, given the end position that `look` returned."""
        self._move(stop)

    def value(self) -> Any:
        """Parse and consume the next JSON value."""
        self.peek()
        try:
            value, stop = self.look(MAX_ROW)
        except _Unfinished:
            raise too_large(self.line) from None
        self._move(stop)
        return value

    def _move(self, to: int) -> None:
        self.line += self._text.count("\n", self._at, to)
        self._at = to

    def _refill_buffer(self, wanted: int) -> None:
        parts = [self._text[self._at :]]
        while wanted > 0 and not self._has_ended:
            parts.append(next(self._blocks, ""))
            self._has_ended = not parts[-1]
            wanted -= len(parts[-1])
        self._text = "".join(parts)
        self._at = 0

    def _make_syntax_error(self, error: json.JSONDecodeError) -> BadInput:
        cause = error.msg.removesuffix(" at").removesuffix(" starting")
        cause = cause[0].lower() + cause[1:]
        line = self.line + self._text.count("\n", self._at, error.pos)
        near = self._text[max(self._at, error.pos - 20) : error.pos + 20]
        if line > self.line:
            cause += f" in line {line}"
        return BadInput(f"the row must be valid JSON ({cause}, near {near!r}): correct or remove it", self.line)


def read(blocks: Iterator[str], schema: Schema, account: Account) -> Rows:
    """Yield the rows of a JSON file with their line numbers. Raises `BadInput`."""
    cursor = _Cursor(blocks)
    while first := cursor.peek():
        line = cursor.line
        if first == "[":
            yield from _read_list(cursor, schema)
        elif first == ",":  # lines that were cut out of a list
            cursor.take(",")
        elif first != "{":
            yield line, cursor.value()
        elif (row := _try_read_row(cursor, schema)) is not None:
            yield line, row
            yield from cursor.lines(schema)
        else:
            yield from _read_object(cursor, schema, account)


def _try_read_row(cursor: _Cursor, schema: Schema) -> dict[str, Any] | None:
    """Read the next object if it is small and clearly one row, as nearly all are; otherwise return None."""
    try:
        row, stop = cursor.look(SMALL_OBJECT_LENGTH)
    except _Unfinished:
        return None
    if not _is_row(row, schema):
        return None
    cursor.skip(stop)
    return row


def _read_list(cursor: _Cursor, schema: Schema) -> Rows:
    """Yield the rows in a JSON list. A list of chat messages is itself one row."""
    line = cursor.line
    elements = _read_list_elements(cursor)
    # This loop runs at most once, because its body consumes the remaining elements.
    for first_line, first in elements:
        if _is_message(first) and not schema.is_header(tuple(first)):
            yield line, _collect_list(first, elements, line, schema)
        else:
            yield first_line, first
            yield from elements


def _read_object(cursor: _Cursor, schema: Schema, account: Account) -> Rows:
    """Yield the rows of the list inside a JSON object or, if it has no such list, the object itself."""
    line = cursor.line
    members = {}
    rows_key = None
    cursor.expect("{")
    while not cursor.take("}"):
        if members:
            cursor.expect(",")
        if cursor.peek() != '"':
            cursor.expect('"')
        key = cursor.value()
        cursor.expect(":")
        if cursor.peek() != "[":
            members[key] = cursor.value()
            continue
        members[key] = []
        elements = _read_list_elements(cursor)
        # The first element decides whether this list is one cell or holds the rows. The body consumes the rest.
        for first_line, first in elements:
            if not schema.holds_rows(key, first) or schema.is_header(tuple(members.keys() - {key})):
                members[key] = _collect_list(first, elements, first_line, schema)
            elif rows_key is not None:
                cause = f"an object must hold one list of rows, got `{rows_key}` and `{key}`: save each as a file"
                raise BadInput(cause, first_line)
            else:
                rows_key = key
                yield first_line, first
                yield from elements
    if rows_key is None:
        yield line, members
        return
    for key, value in members.items():
        if not cells.is_empty(value):
            fate = f"with `{cells.shorten(key, 60)}` beside the rows in `{rows_key}`, which is not used"
            if schema.is_known(key):
                account.doubt(
                    "unread", "object", fate, line, advice="if it belongs to the rows, put it into each of them"
                )
            else:
                account.note("object", fate, line)


def _read_list_elements(cursor: _Cursor) -> Rows:
    cursor.expect("[")
    while not cursor.take("]"):
        line = cursor.line
        yield line, cursor.value()
        if cursor.peek() != "]":
            cursor.expect(",")


def _collect_list(first: Any, rest: Rows, line: int, schema: Schema) -> list[Any]:
    """Collect the elements of a list that belongs to a single row, up to the size limit."""
    values = [first]
    size = 0
    for _, value in rest:
        values.append(value)
        size += len(repr(value))
        if size > MAX_ROW:
            if isinstance(first, dict) and not _is_message(first):
                raise schema.unknown(first, line)
            raise too_large(line)
    return values


def _is_row(members: dict[str, Any], schema: Schema) -> bool:
    """Return whether a JSON object is one data row, and not a wrapper around a list of rows."""
    for key in CHAT_OR_ROWS.intersection(members):
        elements = members[key]
        if isinstance(elements, list) and elements and schema.is_known(key) and schema.holds_rows(key, elements[0]):
            return False
    return schema.is_header(tuple(members))


def _is_message(value: Any) -> bool:
    return isinstance(value, dict) and not {"role", "from"}.isdisjoint(map(normalize_name, value))
