"""Converts tool definitions and tool calls from common formats to the one that chat templates take."""

import re
from typing import Any

from crossover_jax.finetuning.data.documents import cells
from crossover_jax.finetuning.data.documents.kinds import Chat, Remark
from crossover_jax.finetuning.data.documents.sources import BadInput

Call = dict[str, Any]  # {"type": "function", "function": {"name": ..., "arguments": ...}}, and perhaps an "id"
ARGUMENTS = ("arguments", "args", "parameters", "input")
TAGGED = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)


def read_calls(cell: Any) -> list[Call]:
    """Parse one tool call or a list of them, given as objects or JSON. Unknown keys are kept. Raises `BadInput`.

    >>> read_calls('{"name": "add", "args": {"x": 1}}')
    [{'type': 'function', 'function': {'name': 'add', 'arguments': {'x': 1}}}]
    """
    if isinstance(cell, str) and not TAGGED.sub("", cell).strip():
        cell = TAGGED.findall(cell)
    cell = cells.try_parse(cell)
    return [_normalize_tool_call(cells.try_parse(call)) for call in (cell if isinstance(cell, list) else [cell])]


def read_tools(column: str, cell: Any) -> list[Any]:
    """Parse a cell of tool definitions, and convert Anthropic's and Gemini's formats to OpenAI's."""
    cell = cells.try_parse(cell)
    tools = []
    for tool in map(cells.try_parse, [cell] if isinstance(cell, dict) else cells.parse(column, cell, list)):
        if isinstance(tool, dict) and list(tool) in (["functionDeclarations"], ["function_declarations"]):
            tools.extend(map(wrap_as_tool, cells.parse(column, next(iter(tool.values())), list)))
        elif isinstance(tool, dict) and "input_schema" in tool:
            tools.append(wrap_as_tool({"parameters" if key == "input_schema" else key: tool[key] for key in tool}))
        else:
            tools.append(tool)
    return [_with_parsed_parameters(tool) for tool in tools]


def remove_null_padding(chat: Chat, remarks: list[Remark]) -> Chat:
    """Remove the null parameters that an export from a table has added to a chat's tools and calls.

    A table has one schema for all rows, so it pads each tool and call with nulls for the parameters of all others. A
    null argument in a call may be real, but a null parameter definition never is, so the padding is detected in the
    tools.
    """
    tools = chat.options.get("tools")
    if isinstance(tools, list) and any(map(_has_null_property, tools)):
        remarks.append(Remark("with nulls for the parameters of other tools, which are removed"))
        return Chat(_without_nulls(chat.messages), chat.options | {"tools": _without_nulls(tools)}, chat.first_trained)
    return chat


def wrap_as_tool(tool: Any) -> Any:
    """Wrap a bare function definition in OpenAI's tool format. Anything else is returned unchanged."""
    if not isinstance(tool, dict) or "function" in tool or "name" not in tool:
        return tool
    return {"type": tool.get("type", "function"), "function": {key: tool[key] for key in tool if key != "type"}}


def _with_parsed_parameters(tool: Any) -> Any:
    """Parse a tool's parameter schema. Schemas differ between tools, so tables often store them as strings."""
    for key in ("function", "parameters", "properties"):
        if isinstance(tool, dict) and key in tool:
            part = cells.try_parse(tool[key])
            return {**tool, key: part if key == "properties" else _with_parsed_parameters(part)}
    return tool


def _has_null_property(schema: Any) -> bool:
    for key in ("function", "parameters", "properties"):
        if isinstance(schema, dict) and isinstance(schema.get(key), dict):
            return None in schema[key].values() if key == "properties" else _has_null_property(schema[key])
    return False


def _without_nulls(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_without_nulls, value))
    if isinstance(value, dict):
        return {key: _without_nulls(member) for key, member in value.items() if member is not None}
    return value


def _normalize_tool_call(given: Any) -> Call:
    if isinstance(given, dict) and isinstance(function := cells.try_parse(given.get("function")), dict):
        return {**given, "type": given.get("type") or "function", "function": function}
    if not isinstance(given, dict) or "name" not in given:
        raise BadInput(f"a call of a tool must be JSON with `name` and `arguments`, got {cells.shown(given)}: mend it")
    rest = {key: value for key, value in given.items() if key not in ("type", "function") and value is not None}
    key = next((key for key in ARGUMENTS if key in rest), "arguments")
    function = {"name": rest.pop("name", ""), "arguments": rest.pop(key, {})}
    if "call_id" in rest:  # in OpenAI's Responses API, `call_id` identifies the call, and `id` the output item
        rest["item_id"] = rest.get("id")
        rest["id"] = rest.pop("call_id")
    return {"type": "function", "function": function, **rest}
