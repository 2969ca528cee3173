"""Checks that a chat template has rendered every part of a chat, and reports parts that are missing or escaped."""

import itertools
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from crossover_jax.finetuning.data.documents import cells, layouts
from crossover_jax.finetuning.data.documents.kinds import Chat, Message, Remark
from crossover_jax.finetuning.huggingface.template import REASONING, Span, Template
from crossover_jax.trainer.data.column_roles import IGNORE

THOUGHT_TAGS = re.compile(r"</?think>")  # templates rewrite these tags with different whitespace
OTHER_TEMPLATE = "take a model whose template shows it, or put such a chat_template.jinja into the model's folder"
THOUGHTS = f"if it keeps only the last thoughts, as Qwen3's does, end a row at each answer; else {OTHER_TEMPLATE}"
NO_STOP = Remark(
    "with answers that end in no stop token, so that the model would not learn to stop",
    "end the assistant's turn with {{ eos_token }} in the model's chat_template.jinja, or take a tokenizer in which "
    "the template's end of turn is a special token",
    "template",
)


def check(chat: Chat, text: str, spans: Mapping[int, Span], template: Template) -> Iterator[Remark]:
    """Yield a remark for each part of a chat that the template dropped or escaped, and for a missing stop token.

    `text` is the rendered chat. `spans` maps the index of each trained message to its character range in `text`.
    """
    has_stop_token = False
    # A trained message is looked for in its span, and any other message in the gap between the spans around it.
    edges = [0, *itertools.chain(*spans.values()), len(text)]
    gaps = (text[start:stop] for start, stop in zip(edges[::2], edges[1::2], strict=True))
    gap = next(gaps)
    remarks: dict[Remark, None] = {}
    for number, message in enumerate(chat.messages):
        span = spans.get(number)
        rendered = gap
        if span is not None:
            rendered = text[span.start : span.stop]
            has_stop_token = has_stop_token or template.has_stop_token(rendered)
            gap = next(gaps)
        # Skip the common case: a message with only a role and a content, which was rendered verbatim.
        if len(message) != 2 or "content" not in message or message["content"] not in rendered:
            new = [
                each
                for each in _check_message(message, rendered, template, is_trained=span is not None)
                if each not in remarks
            ]
            # Search the whole text, since a template may move a message, as Mistral's moves the system prompt.
            if new and span is None:
                new = _check_message(message, text, template, is_trained=False)
            remarks |= dict.fromkeys(new)
    yield from remarks
    if not has_stop_token:
        yield NO_STOP
    for name, value in chat.options.items():
        if value is not None and not template.reads(name):
            yield Remark(f"with `{name}`, which the chat template does not read", OTHER_TEMPLATE, "template")
        elif isinstance(value, list | dict):
            for path in _find_missing(name, value, text):
                fate = f"with `{path}`, which the chat template does not show"
                yield Remark(fate, OTHER_TEMPLATE, "template") if path.endswith(".name") else Remark(fate)


def _check_message(message: Message, rendered: str, template: Template, *, is_trained: bool) -> Iterator[Remark]:
    """Yield a remark for each field of a message that is missing or altered in the rendered text."""
    turn_name = "a trained turn" if is_trained else f"a turn of the {message['role']}"
    for field, value in message.items():
        if field == "role" or cells.is_empty(value) or (field == "weight" and value == 0):
            continue
        if field == "content" or field in REASONING:
            is_read = field == "content" or any(map(template.reads, REASONING))
            if verb := _describe_change(str(value), rendered) if is_read else "drops":
                matters = is_trained or (verb == "drops" and field == "content")
                fate = f"in which the chat template {verb} `{field}` of {turn_name}"
                advice = THOUGHTS if field in REASONING or "thoughts" in verb else OTHER_TEMPLATE
                yield Remark(fate, advice, "template") if matters else Remark(fate)
        elif field == "tool_calls":
            yield from _check_calls(value, rendered, turn_name)
        elif not template.reads(field) or any(_find_missing(field, value, rendered)):
            fate = f"with the field `{cells.shorten(field, 60)}` of a message, which is not used"
            matters = layouts.may_affect_training(field, is_prose=cells.is_prose(value))
            yield Remark(fate, "put it into the content", f"{field}={IGNORE}") if matters else Remark(fate)


def _check_calls(tool_calls: list[dict[str, Any]], rendered: str, turn_name: str) -> Iterator[Remark]:
    """Yield a remark for each part of the tool calls that is missing, escaped or null."""
    for call in tool_calls:
        arguments = call["function"].get("arguments")
        if isinstance(arguments, str) and _describe_change(arguments, rendered) == "escapes":
            yield Remark(
                f"in which the chat template escapes `arguments` of {turn_name}", "make them valid JSON", "template"
            )
        if isinstance(arguments, dict) and None in arguments.values():
            yield Remark(
                "with `arguments` that are null", "if a table added them, name its Parquet file instead", "labels"
            )
        for path in _find_missing("tool_calls", call, rendered):
            fate = f"in which the chat template drops `{path}` of {turn_name}"
            yield Remark(fate, OTHER_TEMPLATE, "template") if path.startswith("tool_calls.function") else Remark(fate)


def _describe_change(value: str, rendered: str) -> str:
    """Describe how the template altered a text, as "drops" or "escapes"; "" if only whitespace changed."""
    if value.strip() in rendered:
        return ""
    if _appears_escaped(value.strip(), rendered):
        return "escapes"
    without_spaces = "".join(rendered.split())
    kept = ["".join(part.split()) in without_spaces for part in THOUGHT_TAGS.split(value) if part.strip()]
    if "</think>" in value and "</think>" not in rendered and len(kept) > 1 and kept[-1]:
        return "drops the thoughts (<think>) in"
    if all(kept):
        return ""
    return (
        "drops a part of" if any(kept) or value.strip()[:16] in rendered or value.strip()[-16:] in rendered else "drops"
    )


def _find_missing(path: str, value: Any, rendered: str) -> Iterator[str]:
    """Yield the dotted paths of the strings in `value` that the rendered text lacks.

    Paths have at most three components, because deeper keys are user-defined.
    """
    if isinstance(value, list):
        for element in value:
            yield from _find_missing(path, element, rendered)
    elif isinstance(value, dict):
        if cells.as_json(value) not in rendered:
            for key, member in value.items():
                if (key, member) not in (("type", "function"), ("type", "object")):
                    yield from _find_missing(f"{path}.{key}" if path.count(".") < 2 else path, member, rendered)
    elif isinstance(value, str) and value.strip() not in rendered and not _appears_escaped(value, rendered):
        yield path


def _appears_escaped(value: str, rendered: str) -> bool:
    return any(quoted[1:-1] in rendered for quoted in (cells.as_json(value), json.dumps(value), repr(value)))
