"""The settings by which files become tokens."""

import datetime
from typing import NamedTuple

from crossover_jax.trainer.data.documents import columns, layouts, version1
from crossover_jax.trainer.data.documents.sources import Schema
from crossover_jax.trainer.data.rules import LATEST, Rules, get_reader_rules


class Reading(NamedTuple):
    """The settings that determine every token, given the files and the tokenizer. `load` explains them."""

    sequence: int
    mapping: tuple[tuple[str, str], ...] = ()  # (column, role) pairs
    encoding: str | None = None
    version: int = LATEST
    vocab_size: int | None = None
    date: datetime.date | None = None

    @property
    def rules(self) -> Rules:
        """Return the file-reading rules of this reader version."""
        return get_reader_rules(self.version)

    def schema(self) -> Schema:
        """Build the predicates by which file readers recognize headers and rows."""
        schema = layouts.schema(dict(self.mapping)) if self.rules.has_column_roles else version1.SCHEMA
        return schema._replace(rules=self.rules)

    def reader(self, *, has_template: bool) -> columns.Reader:
        """Make the reader that converts rows to documents for this reader version."""
        kind = columns.Reader if self.rules.has_column_roles else version1.Reader
        return kind(dict(self.mapping), has_template=has_template, labels_choices=self.rules.labels_choices)
