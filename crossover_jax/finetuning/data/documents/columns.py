"""Interprets a row by its columns: as plain text, as a prompt with its completion, or as a chat.

`layouts.choose` maps roles to the row's columns, and `Builder` joins their cells. A column counts as used only once the
document has taken its value. Every other filled column gets a `Remark` in the data report, whatever its name.
"""

import functools
import operator
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from crossover_jax.finetuning.data.documents import cells, layouts, messages
from crossover_jax.finetuning.data.documents.builder import Builder, describe_reading, is_repeated
from crossover_jax.finetuning.data.documents.kinds import EMPTY, MAPPING, Chat, Document, Remark, Tally
from crossover_jax.finetuning.data.documents.layouts import Layout, canonical_name
from crossover_jax.finetuning.data.documents.sources import BadInput
from crossover_jax.trainer.data.column_roles import IGNORE, OTHERS, as_flag, normalize_name
from crossover_jax.trainer.data.split_names import HELD_OUT, SPLITS, is_sure, other_words, split_of


class Reader:
    """Converts rows to documents. `mapping` holds the column roles from `config.dataset.columns`.

    >>> remarks = []
    >>> Reader({}, has_template=False).document({"ID": 7, " Question": "When?", "answer": 1984}, remarks)
    Completion(prompt='When?\\n', completion='1984')
    >>> remarks[-1].fate
    'with the column `ID`, which is not used'

    Attributes:
      seen: the columns of `mapping` that occurred in at least one row.
      graded: the columns that were taken for labels or splits, but had another value, such as 2 or "production".
      dropping: the columns whose value, such as 0, "no" or "dev", kept a row out of training.
      dividing: the columns that were taken for splits by their names, and had a value such as "train" or "val".
      splits: the splits that rows have named. A row of another one than `split` is left out.
    """

    def __init__(self, mapping: Mapping[str, str], *, has_template: bool, split: str | None = None):
        self._mapping = mapping
        self._split = split
        self._split_columns = functools.lru_cache(maxsize=256)(self._find_split_columns)
        self._has_template = has_template
        # The columns with nested fields in the mapping, such as `translation` for `translation.en`.
        self._parents = {column[: dot.start()] for column in mapping for dot in re.finditer(r"\.", column)}
        self._layout = functools.lru_cache(maxsize=256)(self._choose_layout)
        self._unused = functools.lru_cache(maxsize=1024)(self._unused_remark)
        self.seen: set[str] = set()
        self.graded: set[str] = set()
        self.dropping: set[str] = set()
        self.dividing: set[str] = set()
        self.splits: set[str] = set()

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
        split_columns, split = self._read_split(row, filled)
        if self._split not in (None, split):
            remarks.append(Remark(f"left out here, as they are of the split `{split}`"))
            return None
        if self._is_marked_bad(row, layout.get("label", ()) + flags, builder.used, remarks):
            return None
        document = builder.document() if layout else ""
        if isinstance(document, str) and cells.is_empty(document):
            remarks[:] = [EMPTY]
            document = None
        for column in filled:
            if column not in builder.used and column not in split_columns:
                remarks.append(self._report_unused_cell(column, row[column], document))
        return document

    def plain_texts(self, rows: Sequence[Any]) -> tuple[list[str], list[Tally]] | None:
        """Read a whole batch of plain-text rows at once; None unless all are plain text with the same columns.

        Plain text is tokenized so fast that reporting row by row would take longer. An empty row gives "".
        """
        if set(map(type, rows)) != {dict} or len(set(map(tuple, rows))) != 1 or self._parents or "input" in rows[0]:
            return None
        columns = tuple(rows[0])
        if self._split_columns(columns) or self._split in HELD_OUT:
            return None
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
            remarks = [
                self._report_unused_cell(other, cell, text if has_text else None) if has_cell else None
                for cell, has_cell, text, has_text in zip(
                    values, cells.are_filled(values), texts, is_filled, strict=True
                )
            ]
            remark_masks += [
                (remark, [each == remark for each in remarks]) for remark in dict.fromkeys(remarks) if remark
            ]
        tallies = [Tally(remark, sum(flags), flags.index(True)) for remark, flags in remark_masks if any(flags)]
        return [text if flag else "" for text, flag in zip(texts, is_filled, strict=True)], tallies

    def _columns(self, row: Any) -> dict[str, Any]:
        """Normalize a row of any supported shape to a dict from column names to cells."""
        if not isinstance(row, dict):
            if isinstance(row, str) or cells.is_empty(row):
                return {"text": row}
            if isinstance(row, list) and isinstance(row[0], dict):
                return {"messages": row}
            raise layouts.UnknownColumns(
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

    def _find_split_columns(self, columns: tuple[str, ...]) -> tuple[str, ...]:
        """Return the columns that name a row's split, as the user says or by their names."""
        roles = {column: self._mapping.get(normalize_name(column)) for column in columns}
        return tuple(
            column
            for column, role in roles.items()
            if role == "split" or (role is None and canonical_name(column) in layouts.SPLIT_NAMES)
        )

    def _read_split(self, row: Mapping[str, Any], filled: tuple[str, ...]) -> tuple[list[str], str]:
        """Return the columns that name a split in this row, and that split. A row without one is for training."""
        named = {}
        for column in self._split_columns(filled):
            cell = row[column]
            if (flagged := split_of(column)) and (number := cells.to_number(cell)) in (0, 1):  # as `is_test` does
                named[column] = flagged if number else "validation" if flagged == "train" else "train"
            elif isinstance(cell, str) and (split := split_of(cell)):
                # "test_sft" is a split, but "blood test" may be the name of a `set`.
                is_meant = "split" in column.lower() or normalize_name(column) in self._mapping
                if is_meant or not other_words(cell):
                    named[column] = split
            if normalize_name(column) not in self._mapping:
                self._note_guessed_split(normalize_name(column), named.get(column), str(cell))
        split = next((name for name in HELD_OUT if name in named.values()), "train")
        self.splits.add(split)
        return list(named), split

    def _note_guessed_split(self, column: str, split: str | None, cell: str) -> None:
        """Record what a cell says about whether its column holds splits: dev, test and production are none."""
        if split is None:
            self.graded.add(column)
        elif split == "train" or is_sure(cell):
            self.dividing.add(column)
        else:
            self.dropping.add(column)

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
                is_zero = str(row[column]).strip().lower() in ("0", "0.0", "no")
                if is_zero:
                    self.dropping.add(normalize_name(column))
                remark = Remark(f"left out, since `{column}` marks them as not to be learnt")
                if not (is_user_label or _is_label_of_kto(column, row, is_zero=is_zero)):
                    advice = f"if it means something else, give it the role {IGNORE}"
                    remark = Remark(remark.fate, advice, f"{normalize_name(column)}=label")
                remarks.append(remark)
                return True
            if value in (0, 1) or is_user_label:
                used[column] = "label"
            elif (value is None or value > 1) and canonical_name(column) in ("label", "correct"):
                self.graded.add(normalize_name(column))
        return False

    def _report_unused_cell(self, column: str, cell: Any, document: Document | None) -> Remark:
        """Make the remark for a non-empty cell that was not used. Raises `BadInput` for a chat's images or audio."""
        # Beside a document, a title is metadata. Beside a question, the answer may depend on it.
        is_prose = cells.is_prose(cell) and not (isinstance(document, str) and canonical_name(column) == "title")
        remark = self._unused(column, is_prose, _names_held_out(cell))
        if not remark.accepted_by:
            return remark
        if document is None:  # the row is left out, which has its own remark
            return remark if is_prose else Remark(remark.fate)
        if messages.is_media(canonical_name(column)) and cell != "[]" and not isinstance(document, str):
            raise BadInput(
                f"a row must hold only text, got `{column}`, which the model would not see: remove such rows, or pass "
                f"{as_flag({column: IGNORE})}"
            )
        may_repeat = is_prose or canonical_name(column) in ("text", *layouts.NAMES["question"])
        if may_repeat and (is_repeated(cell, document) or _is_formatted_copy(column, cell, document)):
            return Remark(f"with the column `{column}`, which repeats what is used")
        return remark

    def _unused_remark(self, column: str, is_prose: bool, names_held_out: bool) -> Remark:
        """Make the remark for an unused column: a doubt if it may matter and the user has not ignored it."""
        name = cells.shorten(column, 60)
        role = self._mapping.get(normalize_name(column))
        if role == IGNORE or (role is None and OTHERS in self._mapping):
            return Remark(f"with the column `{name}`, which is ignored as asked")
        fate = f"with the column `{name}`, which is not used"
        remedy = f"{normalize_name(column)}={IGNORE}"
        if names_held_out:
            return Remark(fate, f"if it splits the rows, give it the role split with {MAPPING}", remedy)
        if role not in (None, layouts.NO_ROLE) or layouts.may_affect_training(column, is_prose=is_prose):
            return Remark(fate, f"give it a role with {MAPPING}", remedy)
        return Remark(fate)


def _is_label_of_kto(column: str, row: Mapping[str, Any], *, is_zero: bool) -> bool:
    """Return whether a column marks bad answers as the formats of KTO do, so that it can mean nothing else."""
    if canonical_name(column) == "label":  # 0 may be a class, and false may answer a question
        return not is_zero and any(canonical_name(other) in ("completion", *layouts.SURE_MESSAGES) for other in row)
    return canonical_name(column) == "kto_tag"


def _names_held_out(cell: Any) -> bool:
    """Return whether a cell names an evaluation split, such as "test", which suggests a column of splits."""
    return type(cell) is str and len(cell) < 16 and SPLITS.get(cell.strip().lower()) in HELD_OUT


def _is_formatted_copy(column: str, cell: Any, document: Document) -> bool:
    """Return whether a cell is the whole document in another template, as Alpaca's `text` is."""
    if canonical_name(column) != "text" or not isinstance(cell, str) or isinstance(document, str):
        return False
    parts = [message.get("content") or "" for message in document.messages] if isinstance(document, Chat) else document
    return all(line.strip() in cell for part in parts for line in part.splitlines())


def _describe_columns(row: Mapping[str, Any]) -> Iterable[str]:
    """Yield a row's column names for an error message, with nested keys, since the real rows may be nested."""
    for column, value in row.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            yield f"{column}[{', '.join(value[0])}]"
        elif isinstance(value, dict) and value and canonical_name(column) not in layouts.UNREADABLE:
            yield from (f"{column}.{key}" for key in value)
        else:
            yield column
