"""Rows as other tools document them, and as people have them, are read as they are meant or refused with the cause."""

import json
import re

import numpy as np
import pytest

from crossover_jax.finetuning.data.documents.encoder import BadRow
from tests.finetuning.documents.chats import assistant, encode, user

Q = user("Q")
A = assistant("A")
BAD = assistant("B")
CHAT = "u:Q$a:«A$»"
WITH_CONTEXT = "u:Q\n\nC$a:«A$»"
SECOND_ONLY = "u:Q$a:B$" + CHAT
PAIR = {"chosen": "A", "rejected": "B"}


def sharegpt(*turns):
    return [{"from": speaker, "value": value} for speaker, value in turns]


def parts(**values):
    return [{"type": kind, "value": value} for kind, value in values.items()]


READ = {
    "TRL text": ({"text": "T"}, "«T»"),
    "TRL messages": ({"messages": [Q, A]}, CHAT),
    "TRL completion": ({"prompt": "Q", "completion": "A"}, "Q«A$»"),
    "TRL preference": ({"prompt": "Q", **PAIR}, "Q«A$»"),
    "TRL preference of messages": ({"prompt": [Q], "chosen": [A], "rejected": [BAD]}, CHAT),
    "TRL implicit prompt": ({"chosen": "Go north", "rejected": "Go nowhere"}, "Go« north$»"),
    "TRL implicit chat": ({"chosen": [Q, BAD, Q, A], "rejected": [Q, BAD, Q, BAD]}, SECOND_ONLY),
    "TRL unpaired": ({"prompt": [Q], "completion": [A], "label": True}, CHAT),
    "TRL thinking": ({"messages": [Q, assistant("A", thinking="R")]}, "u:Q$a:«[R]A$»"),
    "axolotl oasst": ({"INSTRUCTION": "Q", "RESPONSE": "A"}, CHAT),
    "axolotl gpteacher": ({"instruction": "Q", "input": "C", "response": "A"}, WITH_CONTEXT),
    "axolotl jeopardy": ({"question": "Q", "category": "C", "answer": "A"}, CHAT),
    "axolotl choices": (
        {"question": "Q", "choices": ["A", "B"], "solution": "A", "explanation": "E"},
        "u:Q\n\nA\nB$a:«A\n\nE$»",
    ),
    "axolotl summary": ({"article": "Q", "summary": "A"}, CHAT),
    "axolotl camel": ({"message_1": "Q", "message_2": "A"}, CHAT),
    "axolotl orca": ({"system_prompt": "S", "question": "Q", "response": "A"}, "s:S$" + CHAT),
    "axolotl context": ({"article": "C", "question": "Q", "answer": "A"}, WITH_CONTEXT),
    "axolotl revision": ({"instruction": "Q", "revision": "A"}, CHAT),
    "axolotl metharme": ({"prompt": "Q", "generation": "A"}, CHAT),
    "axolotl pygmalion": ({"conversations": [{"role": "human", "value": "Q"}, {"role": "bot", "value": "A"}]}, CHAT),
    "axolotl train": ({"messages": [Q, BAD | {"train": False}, Q, A | {"train": True}]}, SECOND_ONLY),
    "axolotl argilla": ({"instruction": "Q", "chosen_response": "A", "rejected_response": "B"}, CHAT),
    "axolotl intel": ({"system": "S", "question": "Q", **PAIR}, "s:S$" + CHAT),
    "axolotl ultra": ({"prompt": "Q", "chosen": [Q, A], "rejected": [Q, BAD]}, CHAT),
    "axolotl KTO": ({"chosen": [Q], "completion": [A]}, CHAT),
    "axolotl KTO chat": ({"completion": [Q, A]}, CHAT),
    "LLaMA-Factory history": ({"instruction": "Q", "output": "A", "history": [["P", "O"]]}, "u:P$a:«O$»" + CHAT),
    "LLaMA-Factory preference": ({"instruction": "Q", "input": "C", **PAIR}, WITH_CONTEXT),
    "LLaMA-Factory ShareGPT preference": (
        {"conversations": [Q, BAD, Q], "chosen": {"from": "gpt", "value": "A"}, "rejected": BAD},
        SECOND_ONLY,
    ),
    "LLaMA-Factory parts": (
        {"messages": [user(parts(text="Q"), loss_weight=0), assistant(parts(reasoning="R", text="A"), loss_weight=1)]},
        "u:Q$a:«[R]A$»",
    ),
    "LLaMA-Factory whole pairs": ({"chosen_messages": [Q, A], "rejected_messages": [Q, BAD]}, CHAT),
    "OpenAI weight": ({"messages": [Q, BAD | {"weight": 0}, Q, A], "parallel_tool_calls": False}, SECOND_ONLY),
    "OpenAI preference": ({"input": {"messages": [Q]}, "preferred_output": [A], "non_preferred_output": [BAD]}, CHAT),
    "OpenAI refusal": ({"messages": [Q, assistant(None, refusal="A")]}, CHAT),
    "Gemini": (
        {
            "systemInstruction": {"parts": [{"text": "S"}]},
            "contents": [{"role": "user", "parts": [{"text": "Q"}]}, {"role": "model", "parts": [{"text": "A"}]}],
        },
        "s:S$" + CHAT,
    ),
    "text as context": ({"text": "C", "question": "Q", "answer": "A"}, WITH_CONTEXT),
    "text as question": ({"text": "Q", "response": "A"}, CHAT),
    "text with a class": ({"text": "T", "label": 0}, "«T»"),
    "text that repeats": ({"instruction": "Q", "output": "A", "text": "### Q ### A"}, CHAT),
    "query": ({"query": "Q", "response": "A", "rejected_response": "B"}, CHAT),
    "problem": ({"problem": "Q", "solution": "A", "answer": "1"}, CHAT),
    "instruction and question": ({"instruction": "Q", "question": "C", "answer": "A"}, WITH_CONTEXT),
    "system and completion": ({"System Prompt": "S", "prompt": "Q", "completion": "A"}, "s:S$" + CHAT),
    "prompt with its context": ({"context": "C", "prompt": "C Q", "completion": "A"}, "C Q«A$»"),
    "answer beside messages": ({"messages": [Q], "response": "A"}, CHAT),
    "messages beside pairs": ({"messages": [Q, BAD], "chosen": [Q, A], "rejected": [Q, BAD]}, CHAT),
    "rejected in messages": ({"messages": [Q, BAD], **PAIR}, CHAT),
    "exchanges": ({"conversation": [{"system": "S", "input": "Q", "output": "A"}]}, "s:S$" + CHAT),
    "speakers": ({"dialog": [{"speaker": "Human", "text": "Q"}, {"speaker": "AI", "text": "A"}]}, CHAT),
    "reasoning": ({"Question": "Q", "Complex_CoT": "R", "Response": "A"}, "u:Q$a:«[R]A$»"),
    "answer in JSON": ({"input": "Q", "output": {"é": 1}}, 'u:Q$a:«{"é": 1}$»'),
    "printed by numpy": ({"messages": f"[{Q}\n {A}]"}, CHAT),
}


@pytest.mark.parametrize("name", READ)
def test_a_row_is_read_as_it_is_meant(name):
    row, expected = READ[name]
    assert encode(row)[0] == expected


REFUSED = {
    "TRL prompt only": ({"prompt": "Q"}, "a question without an answer"),
    "TRL steps": ({"prompt": "Q", "completions": ["A", "B"], "labels": [True, False]}, "several completions or steps"),
    "axolotl tokens": ({"input_ids": [1], "labels": [1]}, "token ids"),
    "axolotl segments": ({"segments": [{"label": False, "text": "B"}]}, "in segments"),
    "axolotl nectar": ({"prompt": "Q", "answers": [{"answer": "A", "rank": 1}]}, "several answers"),
    "axolotl unanswerable": ({"article": "C", "unanswerable_question": "Q"}, "give the columns roles"),
    "axolotl reflection": (
        {"instruction": "Q", "output": "B", "corrected": "A"},
        "output=answer or .*corrected=answer",
    ),
    "axolotl critique": ({"instruction": "Q", "answer": "B", "critiques": "A"}, "may be a draft"),
    "axolotl parts": ({"messages": [Q, assistant([{"text": "B", "train": False}, "A"])]}, "whole or not at all"),
    "axolotl offsets": ({"messages": [Q, A | {"train_detail": [{"train": False}, {"train": True}]}]}, "whole or not"),
    "OpenAI vision": ({"messages": [user([{"type": "image_url", "image_url": {}}]), A]}, "only text"),
    "images in a message": ({"messages": [Q | {"images": ["a.png"]}, A]}, "only text, got `images`"),
    "picture of a question": ({"question": "Q", "answer": "A", "image_url": "a.png"}, "only text, got `image_url`"),
    **{name: ({"messages": [Q, A], name: ["a"]}, f"only text, got `{name}`") for name in ("images", "video", "audios")},
    "broken call": ({"conversations": sharegpt(("function_call", "f(1)"))}, "message 1: a call of a tool must be JSON"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_row_that_cannot_be_trained_is_refused_with_the_cause(name):
    row, cause = REFUSED[name]
    with pytest.raises(BadRow, match=cause):
        encode(row)


@pytest.mark.parametrize(
    "mark",
    [{"label": False}, {"Label": "FALSE"}, {"kto_tag": 0}, {"weight": 0.0}, {"chosen": False}, {"rejected": True}],
)
@pytest.mark.parametrize("row", [{"messages": [Q, BAD]}, {"prompt": "Q", "completion": "B"}])
def test_what_is_marked_as_bad_is_counted_and_never_trained(row, mark):
    text, account = encode(row | mark)
    assert text == ""
    assert f"1 row left out, since `{next(iter(mark))}` marks" in account
    assert "«B$»" in encode(row | mark, columns=f"{next(iter(mark))}=ignore")[0]


FUNCTION = {"name": "f", "arguments": {"x": "é"}}
AS_STRING = {"name": "f", "arguments": '{"x": "é"}'}
RESULT = {"role": "tool", "content": "R"}
CALLS = {
    "object": [assistant(None, tool_calls=[{"type": "function", "function": FUNCTION}]), RESULT],
    "string": [assistant(None, tool_calls=[{"id": "1", "function": AS_STRING}]), RESULT],
    "twice": [assistant("", tool_calls=[{"name": "f", "arguments": json.dumps(AS_STRING["arguments"])}]), RESULT],
    "list as string": [assistant("", tool_calls=json.dumps([FUNCTION])), RESULT],
    "function_call": [{"role": "assistant", "function_call": AS_STRING}, RESULT | {"role": "function"}],
    "ShareGPT": sharegpt(("function_call", json.dumps(FUNCTION)), ("observation", "R")),
    "tagged": sharegpt(("tool_call", f"<tool_call>{json.dumps(FUNCTION)}</tool_call>"), ("tool_response", "R")),
    "part": [assistant(parts(tool_call=json.dumps(FUNCTION))), RESULT],
    "LangChain": [{"type": "ai", "content": "", "tool_calls": [{"name": "f", "args": {"x": "é"}}]}, RESULT],
    "Responses": [
        {"type": "function_call", "call_id": "1", **AS_STRING},
        {"type": "function_call_output", "output": "R"},
    ],
    "Anthropic": [
        assistant([{"type": "tool_use", "id": "1", "name": "f", "input": {"x": "é"}}]),
        user([{"type": "tool_result", "tool_use_id": "1", "content": "R"}]),
    ],
    "Gemini": [
        {"role": "model", "parts": [{"functionCall": {"name": "f", "args": {"x": "é"}}}]},
        {"role": "user", "parts": [{"functionResponse": {"name": "f", "response": "R"}}]},
    ],
}


@pytest.mark.parametrize("template", ["full", "no thoughts"], ids=["takes objects", "takes strings"])
@pytest.mark.parametrize("name", CALLS)
def test_each_spelling_of_a_call_gives_the_same_tokens(name, template):
    text, account = encode({"messages": [Q, *CALLS[name], A]}, template)
    assert text == 'u:Q$a:«f({"x": "é"})$»t:R$a:«A$»'
    assert "warning" not in account


def test_calls_in_a_row_are_one_turn_with_the_words_before_them():
    call = ("function_call", '{"name": "f", "arguments": ""}')
    assert encode({"conversations": [Q, A, *sharegpt(call, call)]})[0] == "u:Q$a:«Af({})f({})$»"


@pytest.mark.parametrize(
    "tools",
    [
        {"functions": [{"name": "f", "parameters": {}}]},
        {"tools": [{"name": "f", "input_schema": {}}]},
        {"tools": [{"functionDeclarations": [{"name": "f", "parameters": {}}]}]},
        {"tools": [json.dumps({"type": "function", "function": {"name": "f", "parameters": "{}"}})]},
    ],
)
def test_each_spelling_of_a_tool_gives_the_same_tokens(tools):
    expected = '{"type": "function", "function": {"name": "f", "parameters": {}}}'
    assert encode({"messages": [Q, A], **tools})[0] == expected + CHAT


def test_what_a_table_did_to_a_chat_is_undone():
    def row(array, padding):
        call = {"function": {"name": "f", "arguments": {"x": "it's } {", **padding}}}
        tool = {"name": "f", "parameters": {"properties": {"x": {}, **padding}}}
        return {"messages": array([Q, assistant(None, tool_calls=array([call]))]), "tools": array([tool])}

    printed = {name: str(cell) for name, cell in row(np.array, {"y": None}).items()}
    assert encode(printed)[0] == encode(row(list, {}))[0]
    assert encode({"messages": str(np.array([json.dumps(Q), json.dumps(A)], object))})[0] == CHAT


def test_a_chat_is_spelled_so_that_the_template_shows_it():
    assert encode({"messages": [{"role": "developer", "content": "S"}, Q, A]}, "two roles")[0] == "u:S\n\nQ$a:«A$»"
    row = {"messages": [Q, *CALLS["object"], A], "tools": [{"name": "f"}]}
    assert encode(row, "no calls")[0] == "fu:Q$a:$t:R$a:«A$»"


@pytest.mark.parametrize(
    ("template", "answer", "warning"),
    [
        ("no thoughts", assistant("<think>Twice four.</think>8"), r"drops the thoughts \(<think>\) in `content`"),
        ("no thoughts", assistant("<think>8</think>8"), "drops the thoughts"),
        ("content only", assistant("8", reasoning_content="8"), "drops `reasoning_content` of a trained turn"),
        ("escaping", assistant('a "b"'), "escapes `content` of a trained turn"),
        ("full", assistant("", tool_calls=[{"name": "f", "arguments": '{"x": '}]), "escapes `arguments`"),
        ("no calls", assistant("A", tool_calls=[FUNCTION]), "drops `tool_calls.function.arguments`"),
        ("full", assistant("A", hint=1), "the field `hint` of a message, which is not used"),
        ("full", assistant("A", weight=0.5), "a weight other than 0 or 1"),
    ],
)
def test_what_is_lost_of_a_trained_turn_is_a_warning(template, answer, warning):
    assert re.search(f"warning: 1 row .*{warning}", encode({"messages": [Q, answer]}, template)[1])


@pytest.mark.parametrize(
    ("column", "value", "warns"),
    [
        ("id", 7, False),
        ("url", "https://example.org/a/long/path", False),
        ("prompt", "Q", False),
        ("gold_answer", "7", True),
        ("score_chosen", 1, False),
        ("notiz", "The quay is to the north of here.", True),
    ],
)
def test_an_unused_column_is_named_and_is_a_warning_if_it_probably_matters(column, value, warns):
    row = {"messages": [Q, A], column: value}
    assert f"1 row with the column `{column}`" in encode(row)[1]
    assert ("warning" in encode(row)[1]) == warns
    assert "warning" not in encode(row, columns="*=ignore")[1]


@pytest.mark.parametrize(
    ("row", "columns", "expected"),
    [
        ({"Frage": "Q", "Antwort": "A", "messages": [Q, BAD]}, "frage=question,antwort=answer", CHAT),
        ({"x": "Q", "y": "A"}, "x=prompt,y=completion", "Q«A$»"),
        ({"body": "B", "title": "T", "text": "X"}, "title=text,body=text", "«T\n\nB»"),
        ({"text": "Q", "label": 0}, "label=answer", "u:Q$a:«0$»"),
        ({"question": "Q", "answer": "A", "hint": "C"}, "hint=context", WITH_CONTEXT),
        ({"messages": [Q, A], "hint": "C"}, "hint=context", WITH_CONTEXT),
        ({"prompt": "Q", "completion": "A"}, "prompt=question", CHAT),
        ({"question": "Q", "answer": "B", "ok": "no"}, "ok=label", ""),
        ({"question": "Q", "answers": {"text": ["A", "B"]}}, "answers.text.0=answer", CHAT),
        ({"question": "Q", "answers": {"text": []}}, "answers.text.0=answer", ""),
        ({"pair": '{"de": "Q", "en": "A"}'}, "pair.de=question,pair.en=answer", CHAT),
        ({"messages": [Q, A], "images": ["a.png"]}, "images=ignore", CHAT),
        (
            {"log": [{"who": "Guest", "says": "Q"}, {"who": "Desk", "says": "A"}]},
            "log=messages,who=role,says=content,guest=user,desk=assistant",
            CHAT,
        ),
    ],
)
def test_a_mapping_gives_any_columns_their_roles(row, columns, expected):
    assert encode(row, columns=columns)[0] == expected
