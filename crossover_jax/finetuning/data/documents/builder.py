"""Joins the cells of a row, by the roles of their columns, into one document.

`Builder.document` chooses among four forms: plain text, a list of messages, a question with its answer, and a
preference pair without a separate prompt. `layout` maps each role to its columns, and `mapping` holds the roles that
the user has set. A `Remark` is a note for the data report.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

from crossover_jax.finetuning.data.documents import calls, cells, choices, layouts, messages
from crossover_jax.finetuning.data.documents.kinds import Chat, Completion, Document, Message, Remark
from crossover_jax.finetuning.data.documents.layouts import Layout, canonical_name
from crossover_jax.trainer.data.column_roles import normalize_name

NO_QUESTION = Remark("with an empty question", "fill it in, also where a spreadsheet has merged cells", "labels")
KINDS = {str: "plain text", Completion: "prompts with completions, without a template", Chat: "chats"}


class Builder:
    """Makes the document of one row, and keeps in `used` the role of each column that went into it."""

    def __init__(
        self,
        row: Mapping[str, Any],
        layout: Layout,
        mapping: Mapping[str, str],
        has_template: bool,
        remarks: list[Remark],
    ):
        self._row = row
        self._layout = layout
        self._mapping = mapping
        self._has_template = has_template
        self._remarks = remarks
        # The role of the column that holds the answer to train on.
        self._answering = "chosen" if "chosen" in layout else "answer"
        self.used: dict[str, str] = {}

    def document(self) -> Document:
        """Build the row's plain text, completion or chat, and record which columns were used."""
        if "text" in self._layout:
            document = self._read_text("text")
        elif "messages" in self._layout or self._holds_messages("question") or self._holds_messages(self._answering):
            document = self._build_conversation()
        elif "question" in self._layout:
            document = self._build_pair()
        else:
            document = self._split_shared_prefix()
        self._remarks.insert(0, describe_reading(type(document), tuple(self.used.items())))
        for column in self._layout.get("rejected", ()):
            self.used[column] = "rejected"
            self._remarks.append(Remark(f"are preference pairs: the chosen answer is trained, `{column}` is not used"))
        return document

    def _build_pair(self) -> Completion | Chat:
        """Build a chat from the question and answer columns, or a completion where no template applies."""
        if self._is_raw():
            return Completion(self._read_text("question"), self._read_text(self._answering))
        question = {"role": "user", "content": self._read_question()}
        if not question["content"]:
            self._remarks.append(NO_QUESTION)
        answer = {"role": "assistant", "content": self._read_text(self._answering)}
        if self._has_template:
            # In a preference pair, only the final answer is trained, not the answers in the history.
            return self._complete_chat([question, answer], int(self._answering == "chosen"))
        prompt = "".join(f"{turn['content']}\n\n" for turn in self._keep_if_plain("system", self._read_system_prompt()))
        prompt += "".join(f"{turn['content']}\n" for turn in self._keep_if_plain("history", self._read_history()))
        return Completion(f"{prompt}{question['content']}\n", answer["content"])

    def _keep_if_plain(self, role: str, turns: list[Message]) -> list[Message]:
        """Return the turns if all are plain text; otherwise drop them, since they would need a chat template."""
        if all(turn.keys() == {"role", "content"} for turn in turns):
            return turns
        del self.used[self._layout[role][0]]
        return []

    def _is_raw(self) -> bool:
        """Return whether the row is a `prompt` with its `completion`, to which no other column adds anything."""
        columns = (self._layout["question"][0], self._layout[self._answering][0])
        question_name, answer_name = (
            self._mapping.get(normalize_name(column), canonical_name(column)) for column in columns
        )
        if question_name != "prompt" or answer_name not in ("completion", "chosen"):
            return False
        prompt = self._read_text("question")
        context_columns = [column for role in ("system", "history", "context") for column in self._layout.get(role, ())]
        return all(is_repeated(cells.try_parse(self._row[column]), prompt) for column in context_columns)

    def _split_shared_prefix(self) -> Completion | str:
        """Split the chosen text into prompt and completion where it diverges from the rejected text."""
        chosen = self._read_text("chosen")
        if "rejected" not in self._layout:
            return chosen
        shared = chosen[: _common_prefix_length(chosen, cells.to_text("rejected", self._cell("rejected")))]
        length = max(shared.rfind(" "), shared.rfind("\n"), 0)
        return Completion(chosen[:length], chosen[length:])

    def _build_conversation(self) -> Chat:
        """Build a chat from a row in which the prompt or the answer is a list of messages."""
        prompt_role = "messages" if "messages" in self._layout else "question"
        prompt = []
        if prompt_role == "messages" or self._holds_messages(prompt_role):
            prompt = self._append_context(self._read_messages(prompt_role))
        elif prompt_role in self._layout:
            prompt = [{"role": "user", "content": self._read_question()}]
        is_answered = prompt_role == "messages" and bool(prompt) and prompt[-1]["role"] == "assistant"
        if self._answering not in self._layout or (is_answered and self._answering == "answer"):
            return self._complete_chat(prompt, 0)
        if self._holds_messages(self._answering):
            answer = self._read_messages(self._answering)
        else:
            answer = [{"role": "assistant", "content": self._read_text(self._answering)}]
        if prompt and not _repeats_question(prompt, answer):
            if is_answered:  # the messages end with the chosen or the rejected answer
                self._remarks.append(
                    Remark(f"with a last answer in `{self._layout[prompt_role][0]}`, which is replaced")
                )
                prompt = prompt[:-1]
            return self._complete_chat(prompt + answer, len(prompt))
        # The answer column holds the whole conversation, so the prompt's columns count as unused.
        self.used = {column: role for column, role in self.used.items() if role not in (prompt_role, "context")}
        return self._complete_chat(answer, self._count_prompt_messages(answer, [] if is_answered else prompt))

    def _append_context(self, turns: list[Message]) -> list[Message]:
        """Append the columns that the user has declared as context to the last question."""
        columns = [column for column in self._layout.get("context", ()) if normalize_name(column) in self._mapping]
        questions = [number for number, turn in enumerate(turns) if turn["role"] == "user"]
        for column in columns if questions else ():
            self.used[column] = "context"
            question = turns[questions[-1]]
            if paragraph := _format_as_paragraph(column, self._label_choices(column) or self._row[column]):
                turns[questions[-1]] = {**question, "content": f"{question['content']}\n\n{paragraph}"}
        return turns

    def _count_prompt_messages(self, answer: list[Message], prompt: list[Message]) -> int:
        """Count the leading messages that the answer shares with the prompt or the rejected conversation."""
        if self._holds_messages("rejected"):
            prompt = messages.read("rejected", self._cell("rejected"), self._mapping, [])
        return _common_prefix_length(answer[:-1], prompt)

    def _complete_chat(self, turns: list[Message], first_trained: int) -> Chat:
        """Make a chat of the turns, adding the row's system prompt, history, reasoning and template options."""
        # With a single role, the row has no other columns to add.
        if len(self._layout) == 1:
            return Chat(turns, {}, first_trained)
        num_turns = len(turns)
        if sum(turn["role"] == "user" for turn in turns) == 1:  # otherwise the turns include the history already
            start = int(turns[0]["role"] == "system")
            turns = [*turns[:start], *self._read_history(), *turns[start:]]
        if all(turn["role"] != "system" for turn in turns):
            turns = self._read_system_prompt() + turns
        if first_trained:
            first_trained += len(turns) - num_turns
        if "reasoning" in self._layout and turns and turns[-1]["role"] == "assistant":
            is_new = isinstance(self._cell("reasoning"), str) and not is_repeated(self._cell("reasoning"), turns[-1])
            has_thoughts = "</think>" in turns[-1].get("content", "") or turns[-1].keys() & messages.REASONING_KEYS
            if is_new and not has_thoughts and self._cell("reasoning").lower() not in ("on", "off", "true", "false"):
                turns[-1] = {**turns[-1], "reasoning_content": self._read_text("reasoning")}
        return calls.remove_null_padding(Chat(turns, self._read_template_options(), first_trained), self._remarks)

    def _read_template_options(self) -> dict[str, Any]:
        options = {}
        if not cells.is_empty(self._cell("chat_template_kwargs")):
            options.update(cells.parse(*self._take("chat_template_kwargs"), dict))
        if not cells.is_empty(self._cell("tools")):
            column, cell = self._take("tools")
            tools = calls.read_tools(column, cell)
            options["tools"] = (
                list(map(calls.wrap_as_tool, tools)) if canonical_name(column) == "functions" else tools
            ) or None
        if isinstance(cells.try_parse(self._cell("documents")), list) and "documents" not in options:
            options["documents"] = cells.parse(*self._take("documents"), list)
        return options

    def _read_system_prompt(self) -> list[Message]:
        cell = self._cell("system")
        if isinstance(cell, dict | list) and cell:  # a system prompt made of content parts, as in Gemini and Bedrock
            fields = cell if isinstance(cell, dict) else {"content": cell}
            return messages.read(self._take("system")[0], {**fields, "role": "system"}, self._mapping, self._remarks)
        content = self._read_text("system")
        return [] if cells.is_empty(content) else [{"role": "system", "content": content}]

    def _read_history(self) -> list[Message]:
        history = cells.try_parse(self._cell("history"))
        if not isinstance(history, list):  # a "history" column may mean something else, such as a medical history
            return []
        if all(isinstance(cells.try_parse(turn), str) for turn in history):
            if len(history) % 2:
                return []
            history = list(zip(history[::2], history[1::2], strict=True))
        return messages.read(self._take("history")[0], history, self._mapping, self._remarks)

    def _read_question(self) -> str:
        """Return the question joined with its context columns, such as a passage or choices."""
        question = self._read_text("question")
        paragraphs = [question]
        for column in self._layout.get("context", ()):
            name = canonical_name(column)
            cell = self._row[column]
            paragraph = _format_as_paragraph(column, cells.try_parse(cell) if name in ("choices", "options") else cell)
            is_explicit_context = name in ("input", "context") or normalize_name(column) in self._mapping
            if is_explicit_context or not (paragraph.strip() in question or question.strip() in paragraph):
                self.used[column] = "context"
                if labelled := self._label_choices(column):
                    paragraph = "\n".join(labelled)
                paragraphs.insert(0 if name == "instruction" else len(paragraphs), paragraph)
        return "\n\n".join(paragraph for paragraph in paragraphs if not cells.is_empty(paragraph))

    def _label_choices(self, column: str) -> list[str] | None:
        """Return a multiple-choice column as labelled lines, or None if it needs no labels."""
        if canonical_name(column) not in choices.NAMES:
            return None
        return choices.add_labels(column, self._row[column], self._cell(self._answering), self._remarks)

    def _read_text(self, role: str) -> str:
        """Join the columns that have this role, with blank lines between them. An answer may be a JSON object."""
        paragraphs = []
        for column in self._layout.get(role, ()):
            self.used[column] = role
            cell = self._row[column]
            first = cell[0] if isinstance(cell, list) and cell else cell
            is_json = role == self._answering and isinstance(first, dict)
            paragraphs.append(cells.as_json(cell) if is_json else cells.to_text(column, cell))
        return "\n\n".join(filter(None, paragraphs))

    def _read_messages(self, role: str) -> list[Message]:
        column, cell = self._take(role)
        if cells.is_empty(cell):
            return []
        is_guess = canonical_name(column) not in layouts.SURE_MESSAGES and normalize_name(column) not in self._mapping
        if role == "messages" and is_guess and not isinstance(cells.try_parse(cell), list):
            raise layouts.unknown_columns(self._row)
        return messages.read(column, cell, self._mapping, self._remarks)

    def _holds_messages(self, role: str) -> bool:
        return messages.holds_messages(self._cell(role))

    def _cell(self, role: str) -> Any:
        """Return the value of the first column with this role, or None, without marking it as used."""
        return self._row[self._layout[role][0]] if role in self._layout else None

    def _take(self, role: str) -> tuple[str, Any]:
        """Return the name and value of the first column with this role, and mark it as used."""
        column = self._layout[role][0]
        self.used[column] = role
        return column, self._row[column]


@functools.lru_cache(maxsize=256)
def describe_reading(kind: type, used: tuple[tuple[str, str], ...]) -> Remark:
    """Make the data report's note on how a row was parsed: as which kind of document, and from which columns.

    `used` holds (column, role) pairs.
    """
    names = [f"`{column}`" if canonical_name(column) == role else f"`{column}` ({role})" for column, role in used]
    return Remark(f"read as {KINDS[kind]}, from {', '.join(names)}")


def _common_prefix_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    differences = (place for place, pair in enumerate(zip(first, second, strict=False)) if pair[0] != pair[1])
    return next(differences, min(len(first), len(second)))


def _format_as_paragraph(column: str, cell: Any) -> str:
    if isinstance(cell, list) and all(isinstance(line, str) for line in cell):
        return "\n".join(cell)
    return cells.as_json(cell) if isinstance(cell, list | dict) else cells.to_text(column, cell)


def _repeats_question(prompt: Sequence[Message], answer: Sequence[Message]) -> bool:
    """Return whether the answer repeats the user's messages, and so holds the whole conversation."""
    asked, repeated = (
        [turn["content"].strip() for turn in each if turn["role"] == "user"] for each in (prompt, answer)
    )
    return bool(asked and repeated) and answer[0]["role"] != "assistant" and set(asked) <= set(repeated)


def is_repeated(cell: Any, document: Any) -> bool:
    """Return whether every string in a cell already occurs in the document."""
    whole = "\n".join(cells.strings(document))
    parts = cells.strings(cell) if isinstance(cell, list | dict) else [str(cell or "")]
    return all(part.strip() in whole for part in parts)
