"""What a row means: its columns make it plain text, a prompt with its completion, or a chat."""

import ast
import functools
import json
import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from crossover_jax.trainer.data.documents.sources import MAX_ROW, BadInput, too_large

Message = dict[str, Any]
LAYOUTS = (  # a row is read by the first of these in which it has something
    ("messages",),
    ("prompt", "completion"),
    ("conversations",),  # ShareGPT
    ("conversation",),
    ("text",),
    ("instruction", "output"),  # Alpaca
    ("instruction", "response"),  # Dolly
    ("prompt", "response"),
    ("question", "answer"),
    ("input", "output"),
)
OPTIONAL = ("system", "input", "context", "tools", "chat_template_kwargs")
KNOWN = frozenset(name for layout in LAYOUTS for name in layout) | frozenset(OPTIONAL)
ROLES = ("system", "developer", "user", "assistant", "tool", "function", "ipython")
OTHER_ROLES = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant", "observation": "tool"}
LOOKS_LIKE_MESSAGES = re.compile(r"""\s*\[\s*{\s*["'](role|content|from|value)["']""")
HAS_ROLE = re.compile(rf"""["'](role|from)["']\s*:\s*["']({"|".join([*ROLES, *OTHER_ROLES])})["']""", re.IGNORECASE)


class Completion(NamedTuple):
    """Two texts that are joined as they are; the second is trained."""

    prompt: str
    completion: str


class Chat(NamedTuple):
    """A conversation. The assistant's messages from number `first_trained` on are trained."""

    messages: list[Message]
    options: dict[str, Any]  # variables of the template, such as `tools`
    first_trained: int = 0


Document = str | Completion | Chat


def document(row: Any, *, has_template: bool) -> Document | None:
    """What a row says, or None if it is empty. Raises `BadInput`.

    >>> document({"ID": 7, " Text": 1984}, has_template=True)
    '1984'
    >>> document({"question": "Why?", "answer": "So."}, has_template=False)
    Completion(prompt='Why?\\n', completion='So.')
    """
    if not isinstance(row, dict):
        return _without_columns(row)
    keys, layouts = _layouts(tuple(row))
    if not layouts:
        if not row:
            return None
        raise unknown_columns(_described(row))
    for layout in layouts:
        if layout == ("text",):  # by far the most frequent, and the cheapest to tokenize
            text = _text("text", row[keys["text"]])
            if text and not text.isspace():
                return text
        elif not all(_is_empty(row[keys[name]]) for name in layout):
            return _structured(layout, {name: row[key] for name, key in keys.items()}, has_template)
    return None


@functools.lru_cache(maxsize=256)
def has_layout(columns: tuple[str, ...]) -> bool:
    """Whether rows with these columns can be read."""
    names = set(map(normalized, columns))
    return any(names.issuperset(layout) for layout in LAYOUTS)


def is_message(value: Any) -> bool:
    return isinstance(value, dict) and not {"role", "from"}.isdisjoint(map(normalized, value))


def normalized(column: str) -> str:
    return column.strip(" \t\n\xa0\ufeff").lower()


def unknown_columns(columns: Iterable[str], number: int | None = None) -> BadInput:
    found = _shortened(", ".join(f"`{column}`" for column in columns), 200)
    return BadInput(
        f"a row must have the column `text`, `messages`, or `prompt` and `completion`, got {found}: rename the "
        "columns, or leave this file out",
        number,
    )


@functools.lru_cache(maxsize=256)
def _layouts(columns: tuple[str, ...]) -> tuple[dict[str, str], list[tuple[str, ...]]]:
    """How a row spells the columns that we know, and the layouts that it has."""
    keys = {}
    for column in columns:
        name = normalized(column)
        if name in keys:
            raise BadInput(f"a row must have one column `{name}`, got `{keys[name]}` and `{column}`: remove one")
        if name in KNOWN:
            keys[name] = column
    return keys, [layout for layout in LAYOUTS if keys.keys() >= set(layout)]


def _described(row: Mapping[str, Any]) -> Iterable[str]:
    """The columns, and those of the objects in a list, which may be the rows that were meant."""
    for column, value in row.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            yield f"{column}[{', '.join(value[0])}]"
        else:
            yield column


def _without_columns(row: Any) -> Document | None:
    if _is_empty(row):
        return None
    if isinstance(row, str):
        return row
    if isinstance(row, list) and is_message(row[0]):
        return Chat(_messages("messages", row), {})
    raise BadInput(f'a row must be an object such as {{"text": "..."}}, got {_shown(row)}: name its columns')


def _structured(layout: tuple[str, ...], cells: Mapping[str, Any], has_template: bool) -> Completion | Chat:
    if len(layout) == 1:
        return _chat(cells, _messages(layout[0], cells[layout[0]]), 0)
    asking, answering = layout
    if _holds_messages(cells[asking]) or _holds_messages(cells[answering]):
        prompt = _turns(asking, cells[asking], "user")
        return _chat(cells, prompt + _turns(answering, cells[answering], "assistant"), len(prompt))
    answer = _text(answering, cells[answering])
    if layout == ("prompt", "completion"):
        return Completion(_text(asking, cells[asking]), answer)
    names = dict.fromkeys([asking, "input", "context"])
    question = "\n\n".join(_text(name, cells[name]) for name in names if not _is_empty(cells.get(name)))
    if has_template:
        return _chat(cells, [{"role": "user", "content": question}, {"role": "assistant", "content": answer}], 0)
    if not _is_empty(cells.get("system")):
        question = _text("system", cells["system"]) + "\n\n" + question
    return Completion(question + "\n", answer)


def _chat(cells: Mapping[str, Any], messages: list[Message], first_trained: int) -> Chat:
    if not _is_empty(cells.get("system")) and all(message["role"] != "system" for message in messages):
        messages = [{"role": "system", "content": _text("system", cells["system"])}, *messages]
        first_trained += 1
    options = {}
    if not _is_empty(cells.get("chat_template_kwargs")):
        options.update(_parsed("chat_template_kwargs", cells["chat_template_kwargs"], dict))
    if not _is_empty(cells.get("tools")):
        options["tools"] = _parsed("tools", cells["tools"], list) or None
    return Chat(messages, options, first_trained)


def _holds_messages(cell: Any) -> bool:
    """A string needs a role that we know: an answer may be other JSON, as `[{"from": "Oslo", "to": "Rome"}]` is."""
    if isinstance(cell, str):
        return LOOKS_LIKE_MESSAGES.match(cell) is not None and HAS_ROLE.search(cell) is not None
    return isinstance(cell, list)


def _turns(column: str, cell: Any, role: str) -> list[Message]:
    if _holds_messages(cell):
        return _messages(column, cell)
    return [{"role": role, "content": _text(column, cell)}]


def _messages(column: str, cell: Any) -> list[Message]:
    return [_message(number, message) for number, message in enumerate(_parsed(column, cell, list), 1)]


def _message(number: int, given: Any) -> Message:
    """With the keys `role` and `content`, which is a string. Only a call of tools may lack the content."""
    wanted = f"message {number} must have a `role` and a `content`"
    if not isinstance(given, dict):
        raise BadInput(f"{wanted}, got {_shown(given)}: make it an object with these keys")
    message = {normalized(str(key)): value for key, value in given.items()}
    if "role" not in message and "from" in message:
        message["role"] = message.pop("from")
    if "content" not in message and "value" in message:
        message["content"] = message.pop("value")
    if "role" not in message or not ("content" in message or message.get("tool_calls")):
        raise BadInput(f"{wanted}, got {_shown(list(given))}: rename its keys")
    role = normalized(str(message["role"]))
    message["role"] = OTHER_ROLES.get(role, role)
    if message["role"] not in ROLES:
        raise BadInput(f"message {number} must have one of the roles {', '.join(ROLES)}, got {_shown(role)}: rename it")
    if message.get("content") is not None or not message.get("tool_calls"):
        message["content"] = _content(number, message["content"])
    return message


def _content(number: int, content: Any) -> str:
    if not isinstance(content, list):
        return _text("content", content)
    texts = []
    for part in content:
        if isinstance(part, dict) and isinstance(part.get("text"), str):
            part = part["text"]
        if not isinstance(part, str):
            raise BadInput(f"message {number} must hold only text, got the part {_shown(part)}: remove it")
        texts.append(part)
    return "".join(texts)


def _text(column: str, cell: Any) -> str:
    """A number reads as it would in a CSV file."""
    if isinstance(cell, bytes):
        try:
            cell = cell.decode()
        except UnicodeDecodeError:
            raise BadInput(f"`{column}` must be text, got bytes that are not UTF-8: save it as strings") from None
    if isinstance(cell, str):
        if len(cell) > MAX_ROW:
            raise too_large()
        return cell
    if _is_empty(cell):
        return ""
    if isinstance(cell, list | dict):
        raise BadInput(
            f"`{column}` must be a string, got {_shown(cell)}: save one row per document (in pandas, with "
            "orient='records'), and call a column of messages `messages`"
        )
    return str(cell)


def _parsed(column: str, cell: Any, kind: type) -> Any:
    """A list or dict, which a table holds as JSON or, if pandas wrote it, as Python prints it."""
    wanted = f"`{column}` must be a JSON {'list' if kind is list else 'object'}"
    if isinstance(cell, str):
        try:
            cell = json.loads(cell, strict=False)
        except (ValueError, RecursionError) as error:
            try:
                cell = ast.literal_eval(cell.strip())
            except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
                raise BadInput(f"{wanted}, got {_shown(cell)} ({error}): write it with `json.dumps`") from None
    if not isinstance(cell, kind):
        raise BadInput(f"{wanted}, got {_shown(cell)}: correct the row")
    return cell


def _is_empty(cell: Any) -> bool:
    if isinstance(cell, str):
        return not cell or cell.isspace()
    if isinstance(cell, float):
        return math.isnan(cell)  # how pandas writes a missing value
    return cell is None or cell == []


def _shown(value: Any) -> str:
    return _shortened(repr(value), 60)


def _shortened(text: str, width: int) -> str:
    text = text[: width + 1].replace("\n", " ")
    return text if len(text) <= width else text[:width] + "..."
