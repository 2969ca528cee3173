"""Loads --data as packed sequences for training and evaluation, and prints the data report."""

import datetime
import os

import ml_collections

from crossover_jax.trainer.configs.config import is_given
from crossover_jax.trainer.data import asked_splits, column_roles
from crossover_jax.trainer.data.documents import code_pages, layouts, listing, report, store
from crossover_jax.trainer.data.documents.packed import Packed
from crossover_jax.trainer.data.documents.reading import Reading
from crossover_jax.trainer.data.documents.sources import Source
from crossover_jax.trainer.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer.processes import say

# These roles may apply to the fields or speakers of messages, so they need not match a column.
ROLES_IN_MESSAGES = ("role", "content", "user", "assistant", "system", "tool", "label", "reasoning", "ignore")


def load(
    data: str | os.PathLike,
    eval_data: str | os.PathLike | None,
    tokenizer: Tokenizer,
    *,
    sequence: int,
    held_out: float,
    is_held_out_given: bool = False,
    eval_split: str | None = None,
    columns: str | None = None,
    encoding: str | None = None,
    revision: str | None = None,
    date: str | None = None,
    vocab_size: int | None = None,
    num_examples: int = 1,
) -> tuple[Packed, Packed]:
    """Load text as packed sequences for training and evaluation, and print a data report with examples.

    Args:
      data: a file, a folder or a pattern, on a disk, in a bucket or on the Hub.
      eval_data: the same for evaluation. None: the validation files in `data`, or else a part of it.
      tokenizer: the model's tokenizer.
      sequence: the number of tokens in a packed sequence.
      held_out: the fraction of `data` for evaluation, if there is no other text for it.
      is_held_out_given: whether the user has set `held_out`, and so gets a warning if it has no effect.
      eval_split: the split to evaluate on. None chooses by the files' names.
      columns: roles for columns, as in "body=text,id=ignore". None: by their names.
      encoding: the encoding of files that are not Unicode. None: Windows-1252, where that is plausible.
      revision: the commit of a data set of the Hub.
      date: the day that a chat template prints, as "2025-01-31". None: today.
      vocab_size: the size of the model's embedding, which may lack some of the tokenizer's tokens.
      num_examples: how many documents are shown with their masks.

    Raises:
      ValueError: for bad input, with file, line and cause.
    """
    if sequence < 2:
        raise ValueError(f"`config.dataset.sequence` must be at least 2, got {sequence}.")
    reading = Reading(
        sequence=sequence,
        mapping=tuple(column_roles.parse(columns, layouts.ROLES).items()),
        encoding=code_pages.normalize_encoding(encoding),
        vocab_size=vocab_size if vocab_size is not None and vocab_size < tokenizer.vocab_size else None,
        date=_parse_date(date) if tokenizer.prints_date else None,
    )
    files = listing.files(str(data), None if eval_data is None else str(eval_data), revision, eval_split)
    for line in files.account.lines():
        say(line)
    if is_held_out_given and files.held_out and eval_data is None:
        say(f"WARNING: --config.dataset.held_out={held_out} has no effect: --data has its own part for evaluation.")
    if not files.held_out and not 0 < held_out < 1:
        raise ValueError(
            f"`config.dataset.held_out` must be above 0 and below 1, got {held_out}: set it, or name --eval_data."
        )
    entry = _tokenize_and_report(files.train, tokenizer, reading, held_out=0.0 if files.held_out else held_out)
    if files.held_out:
        eval_entry = _tokenize_and_report(files.held_out, tokenizer, reading, held_out=0.0)
        origin = listing.join_names(files.held_out)
        evaluation = Packed(eval_entry, eval_entry.train, sequence, origin)
    else:
        eval_entry = entry
        evaluation = Packed(entry, entry.held_out, sequence, f"a held-out part of {listing.join_names(files.train)}")
        origin = "pieces, as there are few different documents" if entry.by_piece else "whole documents"
    _require_columns(reading, entry.counts.seen | eval_entry.counts.seen)
    train = Packed(entry, entry.train, sequence)
    say(report.summary("training text", listing.join_names(files.train), train.part, sequence))
    say(report.summary("held-out text", origin, evaluation.part, sequence))
    for example in report.examples(entry, train, tokenizer, num_examples):
        say(example)
    return train, evaluation


def load_dataset(
    dataset: ml_collections.ConfigDict, tokenizer: Tokenizer, *, vocab_size: int | None = None, num_examples: int = 1
) -> tuple[Packed, Packed]:
    """Load the packed training and evaluation sequences that `config.dataset` describes."""
    return load(
        dataset.data_dir,
        dataset.eval_data,
        tokenizer,
        sequence=dataset.sequence,
        held_out=dataset.held_out,
        is_held_out_given=is_given(dataset, "held_out"),
        eval_split=asked_splits.find_eval_split(dataset),
        columns=dataset.columns,
        encoding=dataset.encoding,
        revision=dataset.revision,
        date=dataset.get("date"),
        vocab_size=vocab_size,
        num_examples=num_examples,
    )


def _tokenize_and_report(
    sources: list[Source], tokenizer: Tokenizer, reading: Reading, *, held_out: float
) -> store.Entry:
    """Return the files' entry in the token cache, and print its report. Raises `ValueError` for too little text."""
    entry = store.entry(sources, tokenizer, reading, held_out=held_out)
    # A label column that excluded rows but also has values such as 2 is a class, not a filter. Tokenize again without
    # it.
    if class_columns := entry.counts.dropping & entry.counts.graded:
        unused = tuple((column, layouts.NO_ROLE) for column in sorted(class_columns))
        entry = store.entry(sources, tokenizer, reading._replace(mapping=reading.mapping + unused), held_out=held_out)
    if not entry.train.rows:
        raise report.nothing_to_train(entry, reading.sequence, holds_out=held_out > 0)
    if held_out and not entry.held_out.rows:
        raise report.nothing_to_hold_out(entry, reading.sequence)
    for note in report.notes(entry, reading.sequence):
        say(note)
    return entry


def _require_columns(reading: Reading, seen: set[str]) -> None:
    """Raise `ValueError` if `config.dataset.columns` names a column that no row has."""
    for column, role in reading.mapping:
        if column not in seen and role not in ROLES_IN_MESSAGES:
            raise ValueError(
                f"`config.dataset.columns` must name columns of the data, got {column}={role}, and no row has "
                f"`{column}`: check its spelling, and write COLUMN=ROLE in this order."
            )


def _parse_date(date: str | None) -> datetime.date:
    try:
        return datetime.date.today() if date is None else datetime.date.fromisoformat(date)
    except ValueError:
        raise ValueError(f"`config.dataset.date` must be a day such as 2025-01-31, got {date!r}.") from None
