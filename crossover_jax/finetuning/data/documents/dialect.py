"""Adapts tools, calls and roles to the format that a chat template expects, found by rendering trial chats."""

import contextlib
import functools
import json
from typing import Any

from crossover_jax.finetuning.data.documents import calls, cells
from crossover_jax.finetuning.data.documents.kinds import Chat, Message, Remark
from crossover_jax.finetuning.huggingface.template import Template, TemplateError

# A sentinel for trial chats: if it appears in the output, the template renders the field that held it.
MARK = "Qxzmark"
QUESTION = {"role": "user", "content": "a"}
ANSWER = {"role": "assistant", "content": "b"}
CALL_ID = "a1b2c3d4e"  # Mistral's templates require ids of exactly nine characters
FUNCTION = {"name": "f", "description": "d", "parameters": {"type": "object", "properties": {}}}
TOOLS = [calls.wrap_as_tool(FUNCTION)]
DROPPED_CALL = Remark(
    "with a turn of only `tool_calls`, which is not trained as the template would leave it empty",
    "take a model that is made for tools",
    "template",
)
FOLDED_SYSTEM = Remark("with a system message, which goes before the first question as the template takes none")


class Dialect:
    """Rewrites the parts of chats that a given template could not otherwise render."""

    def __init__(self, template: Template):
        self._template = template

    def adapted(self, chat: Chat, remarks: list[Remark]) -> Chat:
        """Rewrite a chat's tools, calls and system message into the form that the template can render."""
        messages = [self._adapt_message(message, remarks) for message in chat.messages]
        options = chat.options
        if options.get("tools") and self._needs_wrapped_tools:
            options = {**options, "tools": list(map(calls.wrap_as_tool, options["tools"]))}
        if [message["role"] for message in messages[:2]] == ["system", "user"] and not self._renders_system_role:
            system, question, *rest = messages
            question = {**system, **question, "content": f"{system['content']}\n\n{question['content']}"}
            remarks.append(FOLDED_SYSTEM)
            return Chat([question, *rest], options, max(chat.first_trained - 1, 0))
        return Chat(messages, options, chat.first_trained)

    def _adapt_message(self, message: Message, remarks: list[Remark]) -> Message:
        role = message["role"]
        if role == "developer" and not self._renders_developer_role:
            remarks.append(Remark("with the role `developer`, which the template knows as `system`"))
            message = {**message, "role": "system"}
        elif role in ("function", "ipython") and self._renders_tool_results:
            message = {**message, "role": "tool"}
        if message.get("tool_calls"):
            takes_strings, needs_content = self._call_style
            message = {
                **message,
                "tool_calls": [_format_arguments(call, takes_strings) for call in message["tool_calls"]],
            }
            if needs_content:
                message.setdefault("content", "")
            if self._drops_tool_calls and cells.is_empty(message.get("content")):
                message["weight"] = 0  # training on this turn would teach the model an empty answer
                remarks.append(DROPPED_CALL)
        return message

    @functools.cached_property
    def _call_style(self) -> tuple[bool, bool]:
        """Detect whether the template needs a tool call's arguments as a string, and whether it needs a content.

        Arguments are tried as an object first, because a template that expects an object would escape a string.
        """
        for style in ((False, False), (False, True), (True, False), (True, True)):
            text = self._try_render([QUESTION, _trial_call(*style, MARK)], tools=TOOLS)
            if MARK in text and repr({"x": MARK}) not in text:
                return style
        return False, True

    @functools.cached_property
    def _drops_tool_calls(self) -> bool:
        text = self._try_render([QUESTION, _trial_call(*self._call_style, MARK)], tools=TOOLS)
        return bool(text) and MARK not in text

    @functools.cached_property
    def _renders_system_role(self) -> bool:
        is_usable = bool(self._try_render([QUESTION, ANSWER]))
        system = {"role": "system", "content": MARK}
        return not is_usable or MARK in self._try_render([system, QUESTION, ANSWER])

    @functools.cached_property
    def _renders_developer_role(self) -> bool:
        return MARK in self._try_render([{"role": "developer", "content": MARK}, QUESTION, ANSWER])

    @functools.cached_property
    def _renders_tool_results(self) -> bool:
        result = {"role": "tool", "name": "f", "tool_call_id": CALL_ID, "content": MARK}
        chat = [QUESTION, _trial_call(*self._call_style, "c"), result, ANSWER]
        return self._template.knows_tools and MARK in self._try_render(chat, tools=TOOLS)

    @functools.cached_property
    def _needs_wrapped_tools(self) -> bool:
        return MARK not in self._try_render([QUESTION, ANSWER], tools=[{**FUNCTION, "name": MARK}])

    def _try_render(self, messages: list[Message], **options: Any) -> str:
        """Render a trial chat, or return "" if the template refuses it."""
        try:
            return self._template.render(messages, False, options)
        except TemplateError:
            return ""


def _trial_call(takes_strings: bool, needs_content: bool, value: str) -> Message:
    """Make an assistant message with one dummy tool call, to probe a template."""
    call = {"id": CALL_ID, "type": "function", "function": {"name": "f", "arguments": {"x": value}}}
    return {
        "role": "assistant",
        "content": "" if needs_content else None,
        "tool_calls": [_format_arguments(call, takes_strings)],
    }


def _format_arguments(call: calls.Call, as_string: bool) -> calls.Call:
    """Return the tool call with its arguments as a JSON string or as an object."""
    if "arguments" not in call["function"]:
        return call
    arguments = call["function"]["arguments"]
    if isinstance(arguments, str) and arguments.startswith('"'):  # encoded twice
        with contextlib.suppress(ValueError):
            arguments = json.loads(arguments)
    if cells.is_empty(arguments):
        arguments = {}
    if not as_string:
        arguments = cells.try_parse(arguments)
    elif not isinstance(arguments, str):
        arguments = cells.as_json(arguments)
    return {**call, "function": {**call["function"], "arguments": arguments}}
