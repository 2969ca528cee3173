"""Loads --data as packed sequences for training and evaluation, and prints the data report."""

import datetime
import functools
import os
from collections.abc import Sequence

from crossover_jax.finetuning.data.documents import code_pages, layouts, listing, report, store
from crossover_jax.finetuning.data.documents.packed import Packed
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import Source
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer.configs.config import is_given
from crossover_jax.trainer.configs.keys import DatasetKeys
from crossover_jax.trainer.data import acceptance, asked_splits, column_roles
from crossover_jax.trainer.data.split_names import HELD_OUT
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
    accept: str | None = None,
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
      accept: the kinds of doubt in the data report that the user accepts, as in "skipped,unread".
      encoding: the encoding of files that are not Unicode. None: Windows-1252, where that is plausible.
      revision: the commit of a data set of the Hub.
      date: the day that a chat template prints, as "2025-01-31". None: today.
      vocab_size: the size of the model's embedding, which may lack some of the tokenizer's tokens.
      num_examples: how many documents are shown with their masks.

    Raises:
      ValueError: for bad input, with file, line and cause, and for doubts that are not accepted.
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
    files = listing.files(str(data), None if eval_data is None else str(eval_data), reading, revision, eval_split)
    for line in files.account.lines():
        say(line)
    entry, eval_entry = _tokenize_splits(files, tokenizer, reading, held_out, eval_split, accept)
    if is_held_out_given and eval_entry is not None and eval_data is None:
        say(f"WARNING: --config.dataset.held_out={held_out} has no effect: --data has its own part for evaluation.")
    entries = [entry] if eval_entry is None else [entry, eval_entry]
    for note in dict.fromkeys(note for each in entries for note in report.notes(each, sequence)):
        say(note)
    if eval_entry is not None:
        origin = listing.join_names(eval_entry.sources)
        evaluation = Packed(eval_entry, eval_entry.train, sequence, origin)
    else:
        evaluation = Packed(entry, entry.held_out, sequence, f"a held-out part of {listing.join_names(files.train)}")
        origin = "pieces, as there are few different documents" if entry.by_piece else "whole documents"
    _require_columns(reading, {column for each in entries for column in each.counts.seen})
    train = Packed(entry, entry.train, sequence)
    say(report.summary("training text", listing.join_names(files.train), train.part, sequence))
    say(report.summary("held-out text", origin, evaluation.part, sequence))
    for example in report.examples(entry, train, tokenizer, num_examples):
        say(example)
    acceptance.require(
        (files.account, files.totals),
        *((report.account_of(each, sequence), {"row": each.counts.rows}) for each in entries),
        accept=accept,
        roles=dict(reading.mapping),
    )
    return train, evaluation


def load_dataset(
    dataset: DatasetKeys, tokenizer: Tokenizer, *, vocab_size: int | None = None, num_examples: int = 1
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
        columns=dataset["columns"],
        accept=dataset.accept,
        encoding=dataset["encoding"],
        revision=dataset["revision"],
        date=dataset["date"],
        vocab_size=vocab_size,
        num_examples=num_examples,
    )


def _tokenize_splits(
    files: listing.Listing,
    tokenizer: Tokenizer,
    reading: Reading,
    fraction: float,
    eval_split: str | None,
    accept: str | None,
) -> tuple[store.Entry, store.Entry | None]:
    """Return the tokens for training and for evaluation, which share no document. Raises `ValueError`.

    There are none for evaluation if neither files nor rows are marked for it. The first then hold `fraction` out.
    """
    sequence = reading.sequence
    tokenize = functools.partial(_tokenize, tokenizer=tokenizer, held_out=0.0)
    train_reading = reading._replace(split="train")
    asked = None if eval_split is None else listing.find_split(eval_split)
    if files.held_out:
        eval_entry = tokenize(files.held_out, reading)
    else:
        entry = tokenize(files.train, train_reading, held_out=fraction if 0 < fraction < 1 else 0.0)
        if eval_split is not None and asked not in entry.counts.splits:
            raise listing.missing_split(
                eval_split, listing.join_names(files.train), sorted({"train", *entry.counts.splits})
            )
        if entry.counts.splits.isdisjoint(HELD_OUT):
            _require_held_out_part(entry, sequence, fraction)
            return entry, None
        eval_entry = entry
    eval_reading = reading
    if split := next((name for name in (asked, *HELD_OUT) if name in eval_entry.counts.splits), None):
        eval_reading = reading._replace(split=split)
        eval_entry = tokenize(eval_entry.sources, eval_reading)
    if not eval_entry.train.rows:
        raise report.nothing_to_train(eval_entry, sequence, holds_out=False)
    # The user has asked for scores on the training data themselves.
    is_same = eval_reading.split in (None, "train") and files.held_out == files.train
    trains_copies = is_same or acceptance.COPIES in acceptance.parse(accept)
    entry = (
        eval_entry if is_same else tokenize(files.train, train_reading, without=None if trains_copies else eval_entry)
    )
    if not entry.train.rows and entry.copies:
        raise ValueError(
            f"`--data` must have text that is not held out, got {listing.join_names(files.train)}, all of which is "
            f"also in {listing.join_names(eval_entry.sources)}: hold out other text, or pass "
            f"{acceptance.as_flag(accept, acceptance.COPIES)} for scores on the training data."
        )
    if not entry.train.rows:
        raise report.nothing_to_train(entry, sequence, holds_out=False)
    if entry.copies:
        say(f"{entry.copies:,} documents are left out of training, as they are also held out")
    elif trains_copies:
        new = None if is_same else tokenize(eval_entry.sources, eval_reading, without=entry)
        if new is None or not new.train.rows:
            say("WARNING: all text for evaluation is also trained on, so the loss will not be that on new text.")
        elif new.copies:
            say(f"{new.copies:,} documents are left out of evaluation, as they are also trained on")
            eval_entry = new
    return entry, eval_entry


def _tokenize(
    sources: Sequence[Source],
    reading: Reading,
    *,
    tokenizer: Tokenizer,
    held_out: float,
    without: store.Entry | None = None,
) -> store.Entry:
    """Return the files' entry in the token cache."""
    entry = store.entry(sources, tokenizer, reading, held_out=held_out, without=without)
    # A column that excluded rows but also has values such as 2 or "production" is a class, not a filter or a split.
    # Tokenize again without it.
    if class_columns := (entry.counts.dropping & entry.counts.graded) - entry.counts.dividing:
        unused = tuple((column, layouts.NO_ROLE) for column in sorted(class_columns))
        reading = reading._replace(mapping=reading.mapping + unused)
        entry = store.entry(sources, tokenizer, reading, held_out=held_out, without=without)
    return entry


def _require_held_out_part(entry: store.Entry, sequence: int, fraction: float) -> None:
    """Raise `ValueError` unless holding out `fraction` has left text on both sides."""
    if not 0 < fraction < 1:
        raise ValueError(
            f"`config.dataset.held_out` must be above 0 and below 1, got {fraction}: set it, or name --eval_data."
        )
    if not entry.train.rows:
        raise report.nothing_to_train(entry, sequence, holds_out=True)
    if not entry.held_out.rows:
        raise report.nothing_to_hold_out(entry, sequence)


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
