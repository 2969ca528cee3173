"""Interprets a row by its columns: as plain text, as a prompt with its completion, or as a chat.

`layouts.choose` maps roles to the row's columns, and `Builder` joins their cells. A column counts as used only once the
document has taken its value. Every other filled column gets a `Remark` in the data report, whatever its name.
"""

import functools
import operator
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from crossover_jax.trainer.data.column_roles import IGNORE, OTHERS, as_flag, normalize_name
from crossover_jax.trainer.data.documents import cells, layouts, messages
from crossover_jax.trainer.data.documents.builder import Builder, describe_reading, is_repeated
from crossover_jax.trainer.data.documents.kinds import EMPTY, MAPPING, Document, Remark, Tally
from crossover_jax.trainer.data.documents.layouts import Layout, canonical_name
from crossover_jax.trainer.data.documents.sources import BadInput
from crossover_jax.trainer.data.split_names import HELD_OUT, SPLITS
from crossover_jax.trainer.quoting import for_shell


class Reader:
    """Converts rows to documents. `mapping` holds the column roles from `config.dataset.columns`.

    >>> remarks = []
    >>> Reader({}, has_template=False).document({"ID": 7, " Question": "When?", "answer": 1984}, remarks)
    Completion(prompt='When?\\n', completion='1984')
    >>> remarks[-1].fate
    'with the column `ID`, which is not used'

    Attributes:
      seen: the columns of `mapping` that occurred in at least one row.
      graded: the label columns that were assumed to be binary, but had a value such as 2 or "maybe".
      dropping: the label columns whose value 0 or "no" excluded a row from training.
    """

    def __init__(self, mapping: Mapping[str, str], *, has_template: bool):
        self._mapping = mapping
        self._has_template = has_template
        # The columns with nested fields in the mapping, such as `translation` for `translation.en`.
        self._parents = {column[: dot.start()] for column in mapping for dot in re.finditer(r"\.", column)}
        self._layout = functools.lru_cache(maxsize=256)(self._choose_layout)
        self._unused = functools.lru_cache(maxsize=1024)(self._unused_remark)
        self.seen: set[str] = set()
        self.graded: set[str] = set()
        self.dropping: set[str] = set()

    def document(self, row: Any, remarks: list[Remark]) -> Document | None:
        """Convert a row to a document, or None if it is left out. Appends to `remarks`. Raises `BadInput`."""
        row = self._columns(row)
        filled = tuple([column for column, cell in row.items() if not cells.is_empty(cell)])
        layout = self._layout(tuple(row), filled)
        if layout is None:
            raise layouts.unknown_columns(_describe_columns(row))
        if flags := self._find_flag_columns(row, layout):
            filled = tuple(column for column in filled if column not in flags)
            layout = self._layout(tuple(column for column in row if column not in flags), filled) or {}
        builder = Builder(row, layout, self._mapping, self._has_template, remarks)
        if self._is_marked_bad(row, layout.get("label", ()) + flags, builder.used, remarks):
            return None
        document = builder.document() if layout else ""
        if isinstance(document, str) and cells.is_empty(document):
            remarks[:] = [EMPTY]
            document = None
        for column in filled:
            if column not in builder.used:
                remarks.append(self._report_unused_cell(column, row[column], document))
        return document

    def plain_texts(self, rows: Sequence[Any]) -> tuple[list[str], list[Tally]] | None:
        """Read a whole batch of plain-text rows at once; None unless all are plain text with the same columns.

        Plain text is tokenized so fast that reporting row by row would take longer. An empty row gives "".
        """
        if set(map(type, rows)) != {dict} or len(set(map(tuple, rows))) != 1 or self._parents or "input" in rows[0]:
            return None
        columns = tuple(rows[0])
        layout = self._layout(columns, columns)
        if not layout or list(layout) != ["text"] or len(layout["text"]) != 1:
            return None
        table = dict(zip(columns, zip(*map(dict.values, rows), strict=True), strict=True))
        (column,) = layout["text"]
        texts = table.pop(column)
        if set(map(type, texts)) != {str} or max(map(len, texts)) > cells.MAX_ROW:
            return None
        is_filled = cells.are_filled(texts)
        # A row with empty text may have its content in other known columns, which needs the slow path.
        if not all(is_filled) and not layouts.KNOWN.isdisjoint(map(canonical_name, table)):
            return None
        remark_masks = [
            (describe_reading(str, ((column, "text"),)), is_filled),
            (EMPTY, list(map(operator.not_, is_filled))),
        ]
        for other, values in table.items():
            matters = cells.has_prose(values) or _names_held_out(values)
            remark_masks.append((self._unused(other, matters), cells.are_filled(values)))
        tallies = [Tally(remark, sum(flags), flags.index(True)) for remark, flags in remark_masks if any(flags)]
        return [text if flag else "" for text, flag in zip(texts, is_filled, strict=True)], tallies

    def _columns(self, row: Any) -> dict[str, Any]:
        """Normalize a row of any supported shape to a dict from column names to cells."""
        if not isinstance(row, dict):
            if isinstance(row, str) or cells.is_empty(row):
                return {"text": row}
            if isinstance(row, list) and isinstance(row[0], dict):
                return {"messages": row}
            raise BadInput(
                f'a row must be an object such as {{"text": "..."}}, got {cells.shown(row)}: name its columns'
            )
        if self._parents:
            row = dict(self._flatten(row.items()))
        if "input" in row and (isinstance(row["input"], dict) or "preferred_output" in row):
            request = cells.try_parse(row["input"])  # OpenAI's preference pairs hold a whole request
            if isinstance(request, dict) and "messages" in request and request.keys().isdisjoint(row):
                return request | {column: cell for column, cell in row.items() if column != "input"}
        return row

    def _flatten(self, columns: Iterable[tuple[str, Any]]) -> Iterable[tuple[str, Any]]:
        """Expand a nested cell into dotted columns if the mapping names a part of it, such as `translation.en`."""
        for column, cell in columns:
            value = cells.try_parse(cell) if normalize_name(column) in self._parents else None
            if value and isinstance(value, dict | list):
                parts = value.items() if isinstance(value, dict) else enumerate(value)
                yield from self._flatten((f"{column}.{key}", part) for key, part in parts)
            elif normalize_name(column) in self._parents and (value == {} or cells.is_empty(value)):
                yield from ((name, None) for name in self._mapping if name.startswith(f"{normalize_name(column)}."))
            else:
                yield column, cell

    def _choose_layout(self, columns: tuple[str, ...], filled: tuple[str, ...]) -> Layout | None:
        """Assign roles to the columns, and refuse ambiguous ones. Return None if such rows cannot be read."""
        self.seen.update(self._mapping.keys() & map(normalize_name, columns))
        layout = layouts.choose(columns, filled, self._mapping)
        if not layout:
            # An empty layout means an empty row, whereas None means that the columns are unknown.
            return {} if not filled or layouts.choose(columns, columns, self._mapping) else None
        for column in (column for role_columns in layout.values() for column in role_columns):
            for other in columns:
                if other != column and normalize_name(other) == normalize_name(column):
                    name = normalize_name(column)
                    raise BadInput(f"a row must have one column `{name}`, got `{other}` and `{column}`: remove one")
        for answer in layout.get("answer", ()):
            for column in filled:
                is_decided = not self._mapping.keys().isdisjoint(
                    (normalize_name(answer), normalize_name(column), OTHERS)
                )
                if canonical_name(column) in layouts.REVISIONS and not is_decided:
                    raise BadInput(
                        f"beside `{column}`, `{answer}` may be a draft: choose by {as_flag({answer: 'answer'})} "
                        f"or {as_flag({column: 'answer'})}"
                    )
        return layout

    def _find_flag_columns(self, row: Mapping[str, Any], layout: Layout) -> tuple[str, ...]:
        """Find a lone `chosen` or `rejected` column that holds true or false instead of an answer."""
        columns = layout.get("chosen", ()) + layout.get("rejected", ())
        if len(columns) == 1 and str(row[columns[0]]).lower() in ("true", "false", "0", "1"):
            others = tuple(column for column in row if column not in columns)
            if self._layout(others, others) and canonical_name(columns[0]) in ("chosen", "rejected"):
                return columns
        return ()

    def _is_marked_bad(
        self, row: Mapping[str, Any], marks: Sequence[str], used: dict[str, str], remarks: list[Remark]
    ) -> bool:
        """Return whether a label column, such as KTO's, excludes the row from training."""
        for column in marks:
            if cells.is_empty(row[column]):
                continue
            value = cells.to_number(row[column])
            is_user_label = normalize_name(column) in self._mapping
            if value is None and is_user_label:
                raise BadInput(f"the label `{column}` must be true or false, got {cells.shown(row[column])}: mend it")
            is_negated = canonical_name(column) in ("rejected", *layouts.NEGATED_MARKS)
            # The row is bad if a column like `is_bad` is positive, or a column like `desirable` is not.
            if value is not None and (value > 0) == is_negated:
                if str(row[column]).strip().lower() in ("0", "0.0", "no"):
                    self.dropping.add(normalize_name(column))
                advice = "" if is_user_label else f"if it means something else, pass {as_flag({column: IGNORE})}"
                remarks.append(Remark(f"left out, since `{column}` marks them as not to be learnt", advice))
                return True
            if value in (0, 1) or is_user_label:
                used[column] = "label"
            elif (value is None or value > 1) and canonical_name(column) in ("label", "correct"):
                self.graded.add(normalize_name(column))
        return False

    def _report_unused_cell(self, column: str, cell: Any, document: Document | None) -> Remark:
        """Make the remark for a non-empty cell that was not used. Raises `BadInput` for a chat's images or audio."""
        remark = self._unused(column, cells.is_prose(cell) or _names_held_out([cell]))
        if not remark.advice or document is None or isinstance(document, str):
            return remark
        if messages.is_media(canonical_name(column)) and cell != "[]":
            raise BadInput(
                f"a row must hold only text, got `{column}`, which the model would not see: remove such rows, or pass "
                f"{as_flag({column: IGNORE})}"
            )
        if is_repeated(cell, document) and (
            cells.is_prose(cell) or canonical_name(column) in layouts.NAMES["question"]
        ):
            return Remark(f"with the column `{column}`, which repeats what is used")
        return remark

    def _unused_remark(self, column: str, matters: bool) -> Remark:
        """Make the remark for an unused column: a warning if it may matter and the user has not ignored it."""
        name = cells.shorten(column, 60)
        role = self._mapping.get(normalize_name(column))
        if role == IGNORE or (role is None and OTHERS in self._mapping):
            return Remark(f"with the column `{name}`, which is ignored as asked")
        advice = ""
        if role is not None or matters or layouts.may_affect_training(column):
            advice = f"give it a role with {MAPPING}, or pass {for_shell(name)}=ignore there"
        return Remark(f"with the column `{name}`, which is not used", advice)


def _names_held_out(values: Sequence[Any]) -> bool:
    """Return whether any cell names an evaluation split, such as "test", which suggests a column of splits."""
    words = {value for value in values if type(value) is str and len(value) < 16}
    return any(SPLITS.get(word.strip().lower()) in HELD_OUT for word in words)


def _describe_columns(row: Mapping[str, Any]) -> Iterable[str]:
    """Yield a row's column names for an error message, with nested keys, since the real rows may be nested."""
    for column, value in row.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            yield f"{column}[{', '.join(value[0])}]"
        elif isinstance(value, dict) and value and canonical_name(column) not in layouts.UNREADABLE:
            yield from (f"{column}.{key}" for key in value)
        else:
            yield column
