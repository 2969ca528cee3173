"""The legacy text reader, `config.dataset.reader_version=1`.

It exists so that runs that started with it resume on the same tokens, so its behaviour must never change.
"""

import contextlib
import datetime
import json
import pathlib
import re
from collections.abc import Sequence
from typing import Any

from crossover_jax.trainer.data.column_roles import normalize_name
from crossover_jax.trainer.data.documents import cells, columns, layouts
from crossover_jax.trainer.data.documents.kinds import EMPTY, Chat, Completion, Document, Message, Remark
from crossover_jax.trainer.data.documents.sources import BadInput, Schema

SUFFIXES = (
    ".txt",
    ".text",
    ".md",
    ".markdown",
    ".rst",
    ".json",
    ".jsonl",
    ".ndjson",
    ".csv",
    ".tsv",
    ".parquet",
    ".pq",
)
LAYOUTS = (  # a row uses the first layout whose columns all exist and are not all empty
    ("messages",),
    ("prompt", "completion"),
    ("conversations",),
    ("conversation",),
    ("text",),
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "response"),
    ("question", "answer"),
    ("input", "output"),
)
KNOWN = {name for layout in LAYOUTS for name in layout} | {"system", "context", "tools", "chat_template_kwargs"}
ROLES = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant", "observation": "tool"}
ROLES |= {role: role for role in ("system", "developer", "user", "assistant", "tool", "function", "ipython")}
BEGINS_AS_MESSAGES = re.compile(r"""\s*\[\s*{\s*["'](role|content|from|value)["']""")
HAS_ROLE = re.compile(rf"""["'](role|from)["']\s*:\s*["']({"|".join(ROLES)})["']""", re.IGNORECASE)


class Reader(columns.Reader):
    """Converts rows to documents by the rules of version 1, which report no unused columns."""

    def plain_texts(self, rows: Sequence[Any]) -> None:
        """Return None, because version 1 has no fast path for plain text."""
        return None

    def document(self, row: Any, remarks: list[Remark]) -> Document | None:
        row = row if isinstance(row, dict) else self._columns(row)
        if row and not _is_header(tuple(row)):
            raise layouts.unknown_columns(row)
        row = {normalize_name(column): cell for column, cell in row.items()}
        if isinstance(row.get("text"), bytes):
            row["text"] = cells.to_text("text", row["text"])
        for layout in LAYOUTS:
            if row.keys() >= set(layout) and not all(cells.is_empty(row[name]) for name in layout):
                try:
                    return _build_document(layout, row, self._has_template)
                except (KeyError, TypeError, AttributeError):
                    raise BadInput("the messages need a later config.dataset.reader_version: start a new run") from None
        remarks.append(EMPTY)
        return None


def cached_days(root: pathlib.Path, num_rows: int) -> list[tuple[datetime.date, str]]:
    """List the dates and hashes of version 1's cache entries with this many rows, the latest first.

    Version 1 did not record the date that a chat template printed, so it is inferred from an entry's modification time.
    """
    days = set()
    for path in root.glob("*/summary.json"):
        with contextlib.suppress(OSError, ValueError):
            summary = json.loads(path.read_bytes())
            # Only version 1 wrote the key "noted". `parts[0][-1]` is the hash of the training split.
            if "noted" in summary["counts"] and summary["counts"]["rows"] == num_rows:
                days.add((datetime.date.fromtimestamp(path.stat().st_mtime), summary["parts"][0][-1]))
    return sorted(days, reverse=True)


def _build_document(layout: tuple[str, ...], row: dict[str, Any], has_template: bool) -> Document:
    if layout == ("text",):
        return cells.to_text("text", row["text"])
    if len(layout) == 1:
        return _build_chat(row, list(map(_normalize_message, cells.parse(layout[0], row[layout[0]], list))), 0)
    question_column, answer_column = layout
    if _holds_messages(row[question_column]) or _holds_messages(row[answer_column]):
        prompt = _read_turns(question_column, row[question_column], "user")
        return _build_chat(row, prompt + _read_turns(answer_column, row[answer_column], "assistant"), len(prompt))
    answer = cells.to_text(answer_column, row[answer_column])
    if layout == ("prompt", "completion"):
        return Completion(cells.to_text(question_column, row[question_column]), answer)
    names = dict.fromkeys([question_column, "input", "context"])
    question = "\n\n".join(cells.to_text(name, row[name]) for name in names if not cells.is_empty(row.get(name)))
    if has_template:
        return _build_chat(row, [{"role": "user", "content": question}, {"role": "assistant", "content": answer}], 0)
    if not cells.is_empty(row.get("system")):
        question = cells.to_text("system", row["system"]) + "\n\n" + question
    return Completion(question + "\n", answer)


def _build_chat(row: dict[str, Any], messages: list[Message], first_trained: int) -> Chat:
    if not cells.is_empty(row.get("system")) and all(message["role"] != "system" for message in messages):
        messages = [{"role": "system", "content": cells.to_text("system", row["system"])}, *messages]
        first_trained += 1
    options = {}
    if not cells.is_empty(row.get("chat_template_kwargs")):
        options.update(cells.parse("chat_template_kwargs", row["chat_template_kwargs"], dict))
    if not cells.is_empty(row.get("tools")):
        options["tools"] = cells.parse("tools", row["tools"], list) or None
    return Chat(messages, options, first_trained)


def _holds_messages(cell: Any) -> bool:
    if isinstance(cell, str):
        return bool(BEGINS_AS_MESSAGES.match(cell) and HAS_ROLE.search(cell))
    return isinstance(cell, list)


def _read_turns(column: str, cell: Any, role: str) -> list[Message]:
    if _holds_messages(cell):
        return list(map(_normalize_message, cells.parse(column, cell, list)))
    return [{"role": role, "content": cells.to_text(column, cell)}]


def _normalize_message(given: Any) -> Message:
    message = {normalize_name(str(key)): value for key, value in given.items()}
    for name, other in (("role", "from"), ("content", "value")):
        if name not in message and other in message:
            message[name] = message.pop(other)
    message["role"] = ROLES[normalize_name(str(message["role"]))]
    if isinstance(message.get("content"), list):
        message["content"] = "".join(part if isinstance(part, str) else part["text"] for part in message["content"])
    elif message.get("content") is not None or not message.get("tool_calls"):
        message["content"] = cells.to_text("content", message["content"])
    return message


def _is_header(names: tuple[str, ...]) -> bool:
    return any(map(set(map(normalize_name, names)).issuperset, LAYOUTS))


def _holds_rows(key: str, first: Any) -> bool:
    """Return whether a JSON list holds data rows and not chat messages, judging by its first element."""
    return (
        isinstance(first, dict) and _is_header(tuple(first)) and {"role", "from"}.isdisjoint(map(normalize_name, first))
    )


def _without_nulls(cell: Any) -> Any:
    if isinstance(cell, list):
        return [_without_nulls(value) for value in cell]
    if isinstance(cell, dict):
        return {key: _without_nulls(value) for key, value in cell.items() if value is not None or key == "content"}
    return cell


SCHEMA = Schema(
    _is_header, lambda name: normalize_name(name) in KNOWN, _holds_rows, layouts.unknown_columns, _without_nulls
)
