"""Converts chat messages from common formats to the one that chat templates take.

Unknown fields stay in their message, so that `audit` can report them if the template does not render them. A part is
one element of a content that is a list, such as `{"type": "text", "text": "Hi"}`.

An assistant's turn whose `weight`, or another of `WEIGHT_KEYS`, is 0 or false stays as context but is not trained.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from crossover_jax.finetuning.data.documents import calls, cells
from crossover_jax.finetuning.data.documents.kinds import MAPPING, Message, Remark
from crossover_jax.finetuning.data.documents.sources import BadInput
from crossover_jax.trainer.data.column_roles import IGNORE, as_flag, normalize_name

ROLES = ("system", "developer", "user", "assistant", "tool", "function", "ipython")
# Names for a tool call, whether as a role, a field or the type of a part.
CALLS = ("function_call", "functioncall", "tool_call", "tool_calls", "tool_use")
RESULTS = ("tool_result", "tool_response", "function_response", "functionresponse", "function_call_output")
OTHER_ROLES = {
    **dict.fromkeys(("human", "prompter", "question"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bot", "chatbot", "model", "ai", "answer"), "assistant"),
    **dict.fromkeys(("observation", "function_result", "tool_output", *RESULTS), "tool"),
}
SPEAKER_KEYS = ("role", "from", "speaker", "author", "sender", "type")
CONTENT_KEYS = ("content", "value", "text", "parts", "message", "utterance", "output", "refusal")
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
WEIGHT_KEYS = ("weight", "loss_weight", "loss", "loss_mask", "train", "training", "trainable", "label")
MASK_KEYS = ("mask", "masked", "rejected", "skip")  # the opposite of a weight
# Keys of the question and of the answer, in an object that holds both.
QUESTION_KEYS = ("user", "human", "input", "question", "prompt", "query", "instruction")
ANSWER_KEYS = ("assistant", "gpt", "bot", "output", "answer", "response", "completion")
MEDIA = re.compile(r"(image|img|picture|photo|video|audio)s?(_(url|path|file|base64|bytes|\d+)s?)?")
HAS_ROLE = re.compile(
    rf"""["'](role|from)\\?["']\s*:\s*\\?["']({"|".join([*ROLES, *OTHER_ROLES, *CALLS])})\\?["']""", re.IGNORECASE
)
BEGINS_AS_MESSAGES = re.compile(r"""\s*\[\s*{\s*["'](role|content|from|value)["']""")

MASKED_TURN = Remark("with an answer that is marked as not to be learnt, and is only context")
WEIGHTED_TURN = Remark(
    "with a weight other than 0 or 1, which counts as 1", "repeat rows to give them more weight", "labels"
)
TRAINED_QUESTION = Remark("with a mark to train a turn that is not the assistant's, which is not followed")


def read(column: str, cell: Any, mapping: Mapping[str, str], remarks: list[Remark]) -> list[Message]:
    """Parse a cell into chat messages, each with a `role` and, unless it calls tools, a string as `content`.

    Raises `BadInput`.
    """
    cell = cells.try_parse(cell)
    messages: list[Message] = []
    for number, given in enumerate([cell] if isinstance(cell, dict) else cells.parse(column, cell, list), 1):
        if not mapping and _is_plain(given):
            messages.append(given)
            continue
        try:
            for fields in _split_into_turns(cells.try_parse(given), mapping):
                _append_message(messages, _apply_mapping(fields, mapping, remarks), mapping, remarks)
        except BadInput as error:
            separator = " " if str(error).startswith("must") else ": "
            raise BadInput(f"message {number}{separator}{error}") from None
    return messages


def holds_messages(cell: Any) -> bool:
    """Return whether a cell holds chat messages with a known role.

    An answer may be other JSON, such as `[{"from": "Oslo", "to": "Rome"}]`.
    """
    if isinstance(cell, str):
        if not cell.lstrip().startswith(("[", "{")) or not HAS_ROLE.search(cell):
            return False
        if BEGINS_AS_MESSAGES.match(cell):  # even if it is broken further on
            return True
        cell = cells.try_parse(cell)
    if isinstance(cell, list) and cell:
        cell = cells.try_parse(cell[0])
    if not isinstance(cell, dict):
        return False
    fields = {normalize_name(str(key)): value for key, value in cell.items()}
    role = normalize_name(str(fields.get("role") or fields.get("from")))
    return role in (*ROLES, *OTHER_ROLES, *CALLS) and not fields.keys().isdisjoint(CONTENT_KEYS + CALLS)


def has_speaker(fields: Iterable[Any], mapping: Mapping[str, str]) -> bool:
    """Return whether one of a message's keys identifies its speaker, as "role" and "from" do."""
    names = [normalize_name(str(key)) for key in fields]
    return any(name in SPEAKER_KEYS or mapping.get(name) == "role" for name in names)


def is_media(name: str) -> bool:
    return MEDIA.fullmatch(name) is not None


def _is_plain(given: Any) -> bool:
    """Return whether a message has just a standard role and a text, and so needs no conversion, like nearly all."""
    return type(given) is dict and len(given) == 2 and given.get("role") in ROLES and type(given.get("content")) is str


def _split_into_turns(given: Any, mapping: Mapping[str, str]) -> list[dict[str, Any]]:
    """Expand a list item to one message, or to several if it is a question with its answer.

    Examples are `["Why?", "So."]` and `{"human": "Why?", "assistant": "So."}`.
    """
    if isinstance(given, list | tuple) and len(given) == 2:
        if given[0] in (*ROLES, "human", "ai", "gpt"):
            return [{"role": given[0], "content": given[1]}]
        return [{"role": "user", "content": given[0]}, {"role": "assistant", "content": given[1]}]
    if not isinstance(given, dict):
        raise BadInput(f"must have a `role` and a `content`, got {cells.shown(given)}: make it an object with these")
    fields = {normalize_name(str(key)): value for key, value in given.items()}
    if len(fields) < len(given):
        raise BadInput(f"must have each key once, got {cells.shown(list(given))}: remove one")
    if has_speaker(fields, mapping):
        return [fields]
    turns = []
    for role, keys in (("system", ("system",)), ("user", QUESTION_KEYS), ("assistant", ANSWER_KEYS)):
        if (content := _take(fields, keys)) is not None:
            turns.append({"role": role, "content": content})
    return [*turns[:-1], fields | turns[-1]] if turns else [fields]


def _apply_mapping(fields: dict[str, Any], mapping: Mapping[str, str], remarks: list[Remark]) -> dict[str, Any]:
    """Rename or drop a message's fields as the user's mapping says, and refuse media."""
    for key, value in list(fields.items()):
        role = mapping.get(key)
        # `text=ignore` refers to a column, and must not delete a message's text.
        if role == IGNORE and key not in SPEAKER_KEYS + CONTENT_KEYS:
            remarks.append(Remark(f"with the field `{key}` of a message, which is ignored as asked"))
            del fields[key]
        elif role in ("role", "content", "reasoning", "label") and role != key:
            if role in fields:
                fields[f"{role} (replaced)"] = fields[role]
            fields[role] = fields.pop(key)
        elif is_media(key) and not cells.is_empty(value):
            raise BadInput(f"must hold only text, got `{key}`: remove the row, or pass {as_flag({key: 'ignore'})}")
    return fields


def _append_message(
    messages: list[Message], fields: dict[str, Any], mapping: Mapping[str, str], remarks: list[Remark]
) -> None:
    """Convert one message's fields to the standard format, and append it with any tool results that it holds."""
    keys = [key for key, value in fields.items() if value is not None]
    speaker = _take(fields, SPEAKER_KEYS)
    if speaker is None or fields.keys().isdisjoint((*CONTENT_KEYS, *CALLS, *REASONING_KEYS, "arguments")):
        raise BadInput(
            f"must have a `role` and a `content`, got {cells.shown(keys)}: name them, as in "
            f"{MAPPING}=KEY=role,KEY=content"
        )
    role = _normalize_role(speaker, mapping)
    content = _take(fields, CONTENT_KEYS)
    tool_calls = [call for key in CALLS if (cell := _take(fields, (key,))) for call in calls.read_calls(cell)]
    if role in CALLS and content is not None:
        tool_calls += calls.read_calls(content)
        content = None
    elif role in CALLS and not tool_calls:
        tool_calls = calls.read_calls(
            {key: fields.pop(key) for key in list(fields) if key not in WEIGHT_KEYS + MASK_KEYS}
        )
    message: Message = {"role": "assistant" if role in CALLS else role}
    message.update((key, value) for key, value in fields.items() if value is not None)
    if tool_calls:
        message["tool_calls"] = tool_calls
    if "call_id" in message and "tool_call_id" not in message:
        message["tool_call_id"] = message.pop("call_id")

    parts = _Parts(message)
    parts.read(content)
    _set_weight(message, parts.weights, remarks)
    messages.extend(parts.results)
    # The message held nothing but tool results, which have just been appended.
    if parts.results and message == {"role": role, "content": ""}:
        return
    if role in CALLS and messages and _should_merge_call(messages[-1], message):
        messages[-1] = {**messages[-1], "tool_calls": messages[-1].get("tool_calls", []) + tool_calls}
    else:
        messages.append(message)


def _should_merge_call(previous: Message, call: Message) -> bool:
    """Return whether a tool call should be merged into the preceding assistant message.

    Formats that have a role for calls write parallel calls, and the words before them, as several messages.
    """
    is_bare = call.keys() <= {"role", "tool_calls", "weight"}
    return is_bare and previous["role"] == "assistant" and previous.get("weight") == call.get("weight")


def _normalize_role(speaker: Any, mapping: Mapping[str, str]) -> str:
    name = normalize_name(str(speaker))
    role = mapping[name] if mapping.get(name) in ROLES else name.replace("-", "_").replace(" ", "_")
    role = OTHER_ROLES.get(role, role)
    if role not in ROLES + CALLS:
        raise BadInput(
            f"must have one of the roles {', '.join(ROLES)}, got {cells.shown(name)}: say who speaks, as in "
            f"{as_flag({cells.shorten(name, 30): 'assistant'})}"
        )
    return role


class _Parts:
    """Distributes the parts of a message's content over its text, reasoning and tool call fields.

    Attributes:
      results: tool results as separate messages. Some APIs embed them in the user's message.
      weights: the loss weights of the parts, with None for a part that has no weight.
    """

    def __init__(self, message: Message):
        self._message = message
        self.results: list[Message] = []
        self.weights: set[float | None] = set()

    def read(self, content: Any) -> None:
        """Store a content, given as text, JSON or a list of parts, in the message."""
        message = self._message
        for key in REASONING_KEYS:
            if isinstance(message.get(key), list):
                for part in message.pop(key):
                    self._add_part(part, key)
        if isinstance(content, list | dict) and content != [] and _is_data(content, message["role"]):
            message["content"] = cells.as_json(content)
        elif isinstance(content, list | dict):
            for part in content if isinstance(content, list) else [content]:
                self._add_part(part, "content")
        elif content is not None:
            message["content"] = cells.to_text("content", content)
            self.weights.add(None)
        if not message.get("tool_calls") or message["role"] != "assistant":
            message.setdefault("content", "")

    def _add_part(self, given: Any, field: str) -> None:
        """Add one part of a content to the message: text, reasoning, a tool call or a tool's result."""
        part = {"text": given}
        if isinstance(given, dict):
            part = {normalize_name(str(key)): value for key, value in given.items() if value is not None}
        self.weights.add(_pop_weight(part))
        kind = part.pop("type", None) or next((key for key in CALLS + RESULTS if key in part), "text")
        if kind in CALLS:
            call = _take(part, (kind, "value"))
            self._message.setdefault("tool_calls", []).extend(calls.read_calls(call or part))
            if not call:
                return
        elif kind in RESULTS:
            self._add_tool_result(cells.parse(kind, part.pop(kind, {}), dict) | part)
            return
        else:
            if kind in REASONING_KEYS or part.get("thought") is True:
                field = "reasoning_content"
            is_text = kind in ("text", "refusal", *REASONING_KEYS) or isinstance(part.get("text"), str)
            keys = ("text", "value", "content", "refusal", *REASONING_KEYS)
            text = _take(part, keys)
            if not is_text or not isinstance(text, str):
                raise BadInput(f"must hold only text, got the part {cells.shown(given)}: remove it")
            self._message[field] = cells.to_text(field, self._message.get(field)) + text
        self._message.update((f"{field}.{key}", value) for key, value in part.items())

    def _add_tool_result(self, part: dict[str, Any]) -> None:
        content = _take(part, ("content", "response", "output", "value"))
        if "tool_use_id" in part:
            part["tool_call_id"] = part.pop("tool_use_id")
        result = {**part, "role": "tool"}
        _Parts(result).read(content)
        self.results.append(result)


def _is_data(content: list | dict, role: str) -> bool:
    """Return whether a content is JSON output of a tool or the assistant, and not a list of content parts."""
    if role not in ("tool", "function", "ipython"):
        return role == "assistant" and isinstance(content, dict) and not _is_part(content)
    return not all(map(_is_part, content if isinstance(content, list) else [content]))


def _is_part(value: Any) -> bool:
    """Return whether a value is a typed part of a message's content, such as `{"type": "text", ...}`."""
    if not isinstance(value, dict):
        return False
    keys = [normalize_name(str(key)) for key in value]
    kind = str(value.get("type", keys[0] if len(keys) == 1 else "")).removeprefix("input_").removeprefix("output_")
    return kind in ("text", *CALLS, *RESULTS) or is_media(kind)


def _set_weight(message: Message, part_weights: set[float | None], remarks: list[Remark]) -> None:
    """Set a message's loss weight to 0 if it is marked as untrained, and report unsupported marks."""
    turn_weight = _pop_weight(message)
    if not cells.is_empty(message.get("weight")):
        raise BadInput(f"must have a number as its `weight`, got {cells.shown(message['weight'])}: write 0 or 1")
    if details := _take(message, ("train_detail", "training_detail")):
        spans = cells.parse("train_detail", details, list)
        part_weights = {_pop_weight(dict(cells.parse("train_detail", span, dict))) for span in spans}
    weights = {turn_weight if weight is None else weight for weight in part_weights or [None]}
    if message["role"] != "assistant":
        if any(weights):
            remarks.append(TRAINED_QUESTION)
    elif weights == {0}:
        message["weight"] = 0
        remarks.append(MASKED_TURN)
    elif 0 in weights:
        raise BadInput(
            "must be trained whole or not at all, got marks for parts of it: mark the turn, or save the row as "
            "`prompt` and `completion`"
        )
    elif not weights <= {1, None}:
        remarks.append(WEIGHTED_TURN)


def _pop_weight(fields: dict[str, Any]) -> float | None:
    """Remove the loss weights and masks from a message or part, and return the lowest weight, or None."""
    weights = []
    for key in WEIGHT_KEYS + MASK_KEYS:
        if key in fields and not cells.is_empty(fields[key]) and (value := cells.to_number(fields[key])) is not None:
            weights.append(float(not value) if key in MASK_KEYS else max(value, 0.0))
            del fields[key]
    return min(weights, default=None)


def _take(fields: dict[str, Any], keys: Iterable[str]) -> Any:
    """Remove and return the first of these fields that has a value."""
    for key in keys:
        value = fields.pop(key, None)
        if value is not None and not (isinstance(value, float) and cells.is_empty(value)):
            return value
    return None
