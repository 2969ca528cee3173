"""Assigns roles such as "question" and "answer" to a row's columns, by the user's mapping or by their names.

`choose` first finds the main columns, which hold the text, the chat, or the question and answer. It then adds labels,
context and the optional roles in `COMPANIONS`. It uses three views of a row: `given` maps the roles that the user has
set to columns, `present` maps canonical names to all other columns, and `named` is the non-empty part of `present`.
"""

import functools
import itertools
import re
from collections.abc import Iterable, Mapping
from typing import Any

from crossover_jax.finetuning.data.documents import cells, messages
from crossover_jax.finetuning.data.documents.kinds import MAPPING
from crossover_jax.finetuning.data.documents.sources import BadInput, Schema
from crossover_jax.trainer.data.column_roles import as_flag, normalize_name

Layout = dict[str, tuple[str, ...]]  # the columns of each role, as the row spells them

MARKS = ("kto_tag", "desirable", "train", "loss_weight")  # columns that say whether to train on a row
NEGATED_MARKS = ("is_rejected", "is_bad", "skip", "exclude")
# These exclude bad answers. Beside plain text they are a class label, and exclude nothing.
MARKS_OF_ANSWERS = ("label", "weight", "is_correct", "correct", "is_good", "thumbs_up")
NAMES = {  # the column names that imply each role, the likeliest first
    "text": ("text",),
    "messages": ("messages", "conversations", "conversation", "contents", "chat", "dialog", "dialogue", "turns"),
    "question": ("instruction", "prompt", "question", "query", "problem", "input"),
    "answer": ("completion", "output", "response", "solution", "answer", "reply", "generation"),
    "context": ("input", "context", "passage", "article", "choices", "options"),
    "system": ("system", "system_prompt", "system_message", "system_instruction"),
    "history": ("history", "chat_history", "conversation_history"),
    "reasoning": ("reasoning_content", "reasoning", "thinking", "chain_of_thought", "cot", "complex_cot"),
    "chosen": ("chosen", "chosen_response", "chosen_messages", "preferred_output"),
    "rejected": ("rejected", "rejected_response", "rejected_messages", "non_preferred_output"),
    "label": (*MARKS, *NEGATED_MARKS, *MARKS_OF_ANSWERS),
    "tools": ("tools", "functions"),
    "documents": ("documents",),
    "chat_template_kwargs": ("chat_template_kwargs",),
}
SURE_MESSAGES = NAMES["messages"][:3]  # these always hold messages; the other names may hold a text or a number
PAIRS = (  # (question column, answer column), in order of preference
    ("prompt", "completion"),
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "response"),
    ("question", "answer"),
    ("input", "output"),
    *itertools.product(NAMES["question"], NAMES["answer"]),
    *itertools.product(("user", "human"), ("assistant", "gpt", "bot")),
    *itertools.product(("text", "context"), ("completion", "output", "response", "answer")),
)
VAGUE_PAIRS = (  # ignored if the row has a `text` column, since they may only be its metadata
    *itertools.product(("article", "document", "dialogue"), ("summary", "highlights")),
    *itertools.product(("input", "source", "prompt", "question"), ("target",)),
    *itertools.product(("input_text", "text_input"), ("output_text", "target_text", "output")),
    ("inputs", "targets"),
    ("inputs", "outputs"),
    ("questions", "answers"),
    ("q", "a"),
    ("message_1", "message_2"),
    ("instruction", "revision"),
)
SYNONYMS = {  # further roles that a user may give
    **dict.fromkeys(("prompt", "instruction", "user"), "question"),
    **dict.fromkeys(("completion", "output", "response", "assistant"), "answer"),
    "input": "context",
}
ROLES = (
    *NAMES,
    *SYNONYMS,
    "split",
    "role",
    "content",
    "tool",
)  # the last three are for the keys and speakers of messages
COMPANIONS = ("system", "history", "reasoning", "rejected", "tools", "documents", "chat_template_kwargs")
SHEET = "sheet_for"  # the column in which a row of a sheet for evaluation has its split
SPLIT_NAMES = ("split", "data_split", "dataset_split", "set", "partition", "is_test", SHEET)
NO_ROLE = "none"  # the role of a column that is unused, although the user has not asked to ignore it

REVISIONS = ("corrected", "critiques")  # if a row has one of these columns, its answer may be only a draft
# A column with one of these words in its name probably matters for training, so leaving it unused is a doubt.
IMPORTANT_NAME = re.compile(
    r"(^|_)(answer|response|output|completion|solution|target|summary|explanation|rationale|translation|hint|"
    r"split|role|speaker|mask|skip|bad|chosen|rejected|prompt|instruction|question)s?(_\w|\d)?$"
    r"|^(op|(option|choice|ending)_?)[a-e\d]$|^[a-e]$|^is_(val|valid|test|train)$"
)
MEASURE = re.compile(r"(^|_)(label|score|rating|reward|rank|num|length|model)s?(_|$)")  # of a text, as `score_chosen`
METADATA = re.compile(r"(^|_)(u?u?id|url|path|date|time|timestamp|meta|metadata|licen[cs]e|authors?)$")
BOOKKEEPING = re.compile(r"(^|_)(u?u?id|idx|index|nr|no|url|date|time|timestamp|lang|language)$|^(#|unnamed|$)")
UNREADABLE = {
    "input_ids": "token ids, which only their own tokenizer can read: give the text",
    "completions": "several completions or steps, as a reward model learns them: keep the good one as `completion`",
    "segments": "a text in segments, and only its end can be trained: save it as `prompt` and `completion`",
    "answers": f"several answers: name one, as {MAPPING}=answers.text.0=answer does for SQuAD",
}
WITH_ROLE = frozenset(itertools.chain(*NAMES.values()))
KNOWN = WITH_ROLE | frozenset(itertools.chain(*PAIRS, *VAGUE_PAIRS, REVISIONS))


class UnknownColumns(BadInput):
    """A row's columns fit no layout."""


@functools.lru_cache(maxsize=1024)
def canonical_name(column: str) -> str:
    """Convert a column's name to the snake case in which known names are listed.

    >>> canonical_name(" System Prompt"), canonical_name("systemPrompt"), canonical_name("TeXt")
    ('system_prompt', 'system_prompt', 'text')
    """
    if normalize_name(column) in KNOWN:
        return normalize_name(column)
    return re.sub(r"[ -]", "_", normalize_name(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", column)))


def choose(columns: tuple[str, ...], filled: tuple[str, ...], mapping: Mapping[str, str]) -> Layout:
    """Map roles such as "question" to columns, using most of the `filled` ones; empty if no layout fits.

    >>> columns = ("id", "text", "question", "answer")
    >>> choose(columns, columns, {})
    {'question': ('question',), 'answer': ('answer',), 'context': ('text',)}
    >>> choose(columns, columns, {"question": "text", "answer": "text"})
    {'text': ('question', 'answer')}
    """
    given = _group_by_role(columns, mapping)
    present = {canonical_name(column): column for column in columns if normalize_name(column) not in mapping}
    named = {name: column for name, column in present.items() if column in filled}
    layout = _choose_main_columns(given, named, present)
    if not layout:
        return {}
    marks = MARKS + NEGATED_MARKS if "text" in layout or "chosen" in layout else NAMES["label"]
    layout["label"] = given.get("label", ()) + _look_up(named, marks)
    for role in () if "text" in layout else COMPANIONS:
        layout[role] = given.get(role) or _look_up(named, NAMES[role])[:1]
    if layout.get("messages"):
        layout["context"] = given.get("context", ())
    elif layout.get("question"):
        context = _look_up(named, NAMES["context"])
        if "question" not in given and canonical_name(layout["question"][0]) != "prompt":
            context += _look_up(named, ("instruction", "question", "query"))
            # This excludes Alpaca, which has an `input` column, and whose `text` only repeats the other columns.
            if present.keys().isdisjoint(("input", "context")):
                context += _look_up(named, ("text",))
        layout["context"] = given.get("context", ()) + tuple(each for each in context if each not in layout["question"])
    return {role: role_columns for role, role_columns in layout.items() if role_columns}


def schema(mapping: Mapping[str, str]) -> Schema:
    """Build the predicates by which file readers recognize the header and rows of text data."""
    parents = {column.partition(".")[0] for column, role in mapping.items() if role in ROLES}

    @functools.lru_cache(maxsize=256)
    def is_header(columns: tuple[str, ...]) -> bool:
        names = set(map(normalize_name, columns))
        parts = tuple(column for column in mapping if "." in column and column.partition(".")[0] in names)
        return bool(choose(columns + parts, columns + parts, mapping))

    def is_known(column: str) -> bool:
        if normalize_name(column) in mapping:
            return mapping[normalize_name(column)] in ROLES
        return (
            canonical_name(column) in KNOWN
            or normalize_name(column) in parents
            or messages.is_media(canonical_name(column))
        )

    def holds_rows(key: str, first: Any) -> bool:
        """Return whether the JSON list under `key` holds data rows, judging by its first element."""
        if not isinstance(first, dict) or normalize_name(key) in parents or not is_header(tuple(first)):
            return False
        name = canonical_name(key)
        if name in NAMES["messages"]:
            is_chat = not set(map(canonical_name, first)).isdisjoint(NAMES["messages"])
            is_document = name in ("conversations", "contents") or "text" in first
            return is_chat or (is_document and not messages.has_speaker(first, mapping))
        is_part_of_a_row = name in ("answers", *NAMES["history"]) or (name == "segments" and "label" in first)
        return not is_part_of_a_row and {"role", "from"}.isdisjoint(map(normalize_name, first))

    return Schema(is_header, is_known, holds_rows, unknown_columns, SHEET)


def may_affect_training(column: str, *, is_prose: bool) -> bool:
    """Return whether an unused cell was probably meant to be learnt, by its column's name and whether it is prose."""
    name = canonical_name(column)
    if is_prose:
        return not METADATA.search(name)
    return not MEASURE.search(name) and (
        name in WITH_ROLE or messages.is_media(name) or bool(IMPORTANT_NAME.search(name))
    )


def unknown_columns(columns: Iterable[str], number: int | None = None) -> BadInput:
    """Make the error for unrecognized columns, with a suggestion of roles for them."""
    columns = list(columns)
    listed = cells.shorten(", ".join(f"`{column}`" for column in columns), 200)
    names = [canonical_name(column.partition("[")[0]) for column in columns]
    advice = f"give the columns roles, as in {' or '.join(map(as_flag, _suggest_mappings(columns)))}"
    if unreadable := [UNREADABLE[name] for name in names if name in UNREADABLE]:
        advice = f"it has {unreadable[0]}"
    elif not set(names).isdisjoint(NAMES["question"]):
        advice = f"it has a question without an answer; name one, as in {as_flag(_suggest_mappings(columns)[0])}"
    return UnknownColumns(
        f"a row must have the column `text`, `messages`, or a question and an answer, got {listed}: {advice}", number
    )


def _suggest_mappings(columns: list[str]) -> list[dict[str, str]]:
    """Suggest column-to-role mappings for an error message. `log[who, says]` stands for a list of objects."""
    names = [column for column in columns if len(column) <= 60 and not BOOKKEEPING.search(canonical_name(column))]
    for name in names:
        if chat := re.fullmatch(r"(.+)\[([^,]+), ([^,]+)\]", name):
            return [{chat[1]: "messages", chat[2]: "role", chat[3]: "content"}]
    others = [name for name in names if canonical_name(name) not in NAMES["question"] + NAMES["answer"]] or ["NAME"]
    if any(canonical_name(name) in NAMES["question"] for name in names):
        return [{others[-1]: "answer"}]
    if any(canonical_name(name) in NAMES["answer"] for name in names) and len(names) > 1:
        return [{others[0]: "question"}]
    if len(names) < 2:
        return [{(names or others)[0]: "text"}]
    return [{names[0]: "question", names[1]: "answer"}, dict.fromkeys(names[:2], "text")]


def _group_by_role(columns: tuple[str, ...], mapping: Mapping[str, str]) -> Layout:
    """Group the columns that the user's mapping names by their role."""
    spellings = {normalize_name(column): column for column in columns}
    given: Layout = {}
    for name, role in mapping.items():
        if name in spellings:
            role = SYNONYMS.get(role, role)
            given[role] = (*given.get(role, ()), spellings[name])
    return given


def _choose_main_columns(given: Layout, named: Mapping[str, str], present: Mapping[str, str]) -> Layout:
    """Choose the columns with the text, chat, or question and answer. `named` has the filled ones, `present` all.

    The first form that fits wins: a preference pair, messages, prompt and completion, question and answer, or text.
    """
    if "text" in given:
        return {"text": given["text"]}
    question = given.get("question") or _look_up(named, NAMES["question"])[:1]
    answer = given.get("answer") or _look_up(named, NAMES["answer"])[:1]
    chat = given.get("messages") or (() if "question" in given else _look_up(named, SURE_MESSAGES)[:1])
    is_preference = bool(_look_up(named, NAMES["chosen"] + NAMES["rejected"]))
    chosen = given.get("chosen") or _look_up(named, NAMES["chosen"])[:1] or _look_up(present, NAMES["chosen"])[:1]
    if "chosen" in given or (chosen and is_preference and given.keys().isdisjoint(("answer", "messages"))):
        # Axolotl's KTO format stores the prompt in `chosen`.
        if answer and not (question or chat or _look_up(present, NAMES["rejected"])):
            return {"messages": chosen, "answer": answer}
        return {"messages": chat, "chosen": chosen} if chat else {"question": question, "chosen": chosen}
    if chat:
        if chosen and is_preference and not answer:
            return {"messages": chat, "chosen": chosen}
        return {"messages": chat, "answer": answer}
    if "question" in given or "answer" in given:
        question = question or _look_up(named, ("text", "context"))[:1] or _look_up(present, NAMES["question"])[:1]
        answer = answer or _look_up(present, NAMES["answer"])[:1]
        return {"question": question, "answer": answer} if question and answer else {}
    return _guess_main_columns(named, present)


def _guess_main_columns(named: Mapping[str, str], present: Mapping[str, str]) -> Layout:
    """Guess the columns with the text, chat, or question and answer from their names alone."""
    for question, answer in PAIRS if "text" in named else PAIRS + VAGUE_PAIRS:
        if question in named and answer in named:
            is_explained_choice = answer == "solution" and "choices" in named
            answers = (answer, "explanation") if is_explained_choice else (answer,)
            return {"question": (named[question],), "answer": _look_up(named, answers)}
    if "text" in named:
        return {"text": (named["text"],)}
    # Fall back to a pair of which only one column is filled.
    for question, answer in PAIRS + VAGUE_PAIRS:
        if question in present and answer in present and (question in named or answer in named):
            return {"question": (present[question],), "answer": (present[answer],)}
    if "text" not in present and (chat := _look_up(named, (*NAMES["messages"], "completion"))):
        return {"messages": chat[:1]}
    return {}


def _look_up(columns: Mapping[str, str], names: Iterable[str]) -> tuple[str, ...]:
    """Return the columns that have one of these canonical names, in the order of `names`."""
    return tuple(columns[name] for name in names if name in columns)
