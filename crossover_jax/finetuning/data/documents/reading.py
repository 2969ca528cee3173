"""The settings by which files become tokens."""

import datetime
from typing import NamedTuple

from crossover_jax.finetuning.data.documents import columns, layouts
from crossover_jax.finetuning.data.documents.sources import Schema


class Reading(NamedTuple):
    """The settings that determine every token, given the files and the tokenizer. `load` explains them."""

    sequence: int
    mapping: tuple[tuple[str, str], ...] = ()  # (column, role) pairs
    encoding: str | None = None
    vocab_size: int | None = None
    date: datetime.date | None = None
    split: str | None = None  # where rows name their splits, the one to read; None: all

    def schema(self) -> Schema:
        """Build the predicates by which file readers recognize headers and rows."""
        return layouts.schema(dict(self.mapping))

    def reader(self, *, has_template: bool) -> columns.Reader:
        """Make the reader that converts rows to documents."""
        return columns.Reader(dict(self.mapping), has_template=has_template, split=self.split)
