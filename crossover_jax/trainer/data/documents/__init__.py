"""Text as people have it, for --data: files of any common format become rows of packed tokens (docs/text.md).

`listing` finds the files, `formats` reads their rows, `columns` says what a row means, `pieces` tokenizes it, `packing`
fills rows, `store` keeps the result in the cache, and `packed` reads it. Needs the extra `huggingface`.
"""

import os

from crossover_jax.trainer.data.documents import listing, report, store
from crossover_jax.trainer.data.documents.packed import Packed
from crossover_jax.trainer.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer.processes import say


def load(
    data: str | os.PathLike,
    eval_data: str | os.PathLike | None,
    tokenizer: Tokenizer,
    *,
    sequence: int,
    held_out: float,
) -> tuple[Packed, Packed]:
    """The rows for training and for evaluation. Says what became of the text, and shows one example.

    Evaluation reads `eval_data`, or else the validation files in `data`, or else the fraction `held_out` of `data`.
    Raises `ValueError` with file, line and cause for bad input.
    """
    if sequence < 2:
        raise ValueError(f"`config.dataset.sequence` must be at least 2, got {sequence}.")
    files = listing.files(str(data), None if eval_data is None else str(eval_data))
    if files.left_out:
        say(f"files that are not read: {listing.listed(files.left_out)}")
    if files.held_out:
        entry = _entry(files.train, tokenizer, sequence, held_out=0.0)
        eval_entry = _entry(files.held_out, tokenizer, sequence, held_out=0.0)
        evaluation = Packed(eval_entry, eval_entry.train, sequence)
        origin = listing.listed(files.held_out)
    else:
        if not 0 < held_out < 1:
            raise ValueError(
                f"`config.dataset.held_out` must be above 0 and below 1, got {held_out}: set it, or name --eval_data."
            )
        entry = _entry(files.train, tokenizer, sequence, held_out=held_out)
        evaluation = Packed(entry, entry.held_out, sequence)
        origin = "pieces, as there are few different documents" if entry.by_piece else "whole documents"
    train = Packed(entry, entry.train, sequence)
    say(report.summary("training text", listing.listed(files.train), train.part, sequence))
    say(report.summary("held-out text", origin, evaluation.part, sequence))
    say(report.example(entry, train, tokenizer))
    return train, evaluation


def _entry(sources: list[listing.Source], tokenizer: Tokenizer, sequence: int, *, held_out: float) -> store.Entry:
    entry = store.entry(sources, tokenizer, sequence=sequence, held_out=held_out)
    if not entry.train.rows:
        raise report.nothing_to_train(entry, sequence, holds_out=held_out > 0)
    if held_out and not entry.held_out.rows:
        raise report.nothing_to_hold_out(entry, sequence)
    for note in report.notes(entry, sequence):
        say(note)
    return entry
