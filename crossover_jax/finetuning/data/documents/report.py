"""Formats the data report for text: what happened to the rows, and examples with their loss masks."""

import dataclasses
import itertools
import math
from collections.abc import Iterator, Sequence

import numpy as np

from crossover_jax.finetuning.data.documents import formats
from crossover_jax.finetuning.data.documents.encoder import TOO_LONG
from crossover_jax.finetuning.data.documents.listing import join_names
from crossover_jax.finetuning.data.documents.packed import Packed
from crossover_jax.finetuning.data.documents.sources import Source
from crossover_jax.finetuning.data.documents.store import Entry, Part
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer.data.account import Account

SHOWN_RUNS = 8  # an example shows at most this many runs of consecutive trained or masked tokens
SHOWN_CHARACTERS = 240  # the most characters shown of each run


def account_of(entry: Entry, sequence: int) -> Account:
    """Return the data report of the rows, with their places spelled out."""
    account = Account()
    for item in entry.counts.account:
        if item.fate == TOO_LONG.fate:
            remedy = f"--config.dataset.sequence={entry.counts.longest} would keep all"
            item = dataclasses.replace(item, fate=f"left out for more than {sequence:,} tokens ({remedy})")
        file_number, number = item.first
        account.add(dataclasses.replace(item, first=formats.describe_position(entry.sources[file_number], number)))
    return account


def notes(entry: Entry, sequence: int) -> list[str]:
    """Return the lines of the data report that say how rows were read or why they were left out."""
    return account_of(entry, sequence).lines({"row": entry.counts.rows})


def lengths(rows: Packed) -> Iterator[str]:
    """Yield lines with statistics of document lengths. A plain text longer than a sequence counts as several."""
    for field, title in (("length", "tokens"), ("trained", "trained tokens")):
        cumulative = rows.histogram(field).cumsum()
        least, median, p95, longest = cumulative.searchsorted(
            [1, cumulative[-1] / 2, cumulative[-1] * 0.95, cumulative[-1]]
        )
        yield (
            f"{title} in each of {cumulative[-1]:,} documents: from {least:,} to {longest:,}, median {median:,}, "
            f"95% up to {p95:,}"
        )


def summary(title: str, origin: str, part: Part, sequence: int) -> str:
    """Describe a split's numbers of tokens and sequences in one line."""
    filled = part.tokens / (part.rows * sequence)
    return (
        f"{title}: {origin}: {part.tokens:,} tokens, {part.trained:,} of them trained, in {part.rows:,} sequences of "
        f"{sequence:,} ({filled:.0%} full)"
    )


def examples(entry: Entry, rows: Packed, tokenizer: Tokenizer, count: int) -> Iterator[str]:
    """Yield `count` formatted documents: the first that has a prompt, and others spread over the data."""
    first = [] if entry.example is None else [tuple(entry.example)]
    spread = [rows.pieces(len(rows) * number // count) for number in range(count)]
    others = filter(None, itertools.chain.from_iterable(itertools.zip_longest(*spread)))
    for start, length in list(dict.fromkeys([*first, *others]))[:count]:
        yield _format_example(*rows.piece(start, length), tokenizer)


def _format_example(ids: np.ndarray, trained: np.ndarray, tokenizer: Tokenizer) -> str:
    """Format a document as the model sees it, with a line for each run of trained or masked tokens."""
    lines = ["an example:"]
    for is_trained, run in itertools.groupby(zip(ids, trained, strict=True), key=lambda token: token[1]):
        text = tokenizer.decode([token for token, _ in run])
        if len(text) > SHOWN_CHARACTERS:
            text = f"{text[: SHOWN_CHARACTERS // 2]} [...] {text[-SHOWN_CHARACTERS // 2 :]}"
        lines.append(f"  {'trained' if is_trained else 'masked '}  {text!r}")
    if len(lines) > SHOWN_RUNS + 1:
        lines[SHOWN_RUNS + 1 :] = ["  [...]"]
    return "\n".join(lines)


def nothing_to_train(entry: Entry, sequence: int, *, holds_out: bool) -> ValueError:
    """Make the error for data that leave no training sequence."""
    causes = "; ".join(notes(entry, sequence)) or "it has no rows"
    needed = "at least one row with text"
    if "train" not in entry.counts.splits and entry.counts.splits:
        needed = "rows of the split `train`, or that column ignored, as by --config.dataset.columns=split=ignore"
    elif holds_out:
        needed = _describe_minimum_data(sequence)
    return ValueError(f"{_describe_files(entry.sources)} has nothing to train on ({causes}): it needs {needed}.")


def nothing_to_hold_out(entry: Entry, sequence: int) -> ValueError:
    """Make the error for data that are too small to split off an evaluation set."""
    causes = "".join(f"; {note}" for note in notes(entry, sequence))
    return ValueError(
        f"{_describe_files(entry.sources)} has too little text to hold a part out ({entry.train.tokens:,} "
        f"tokens{causes}): it needs {_describe_minimum_data(sequence, entry)}; add text, lower "
        "--config.dataset.sequence, or name --eval_data."
    )


def _describe_minimum_data(sequence: int, entry: Entry | None = None) -> str:
    bytes_per_token = 4.0  # typical of English
    if entry is not None and entry.counts.rows == 1 and entry.example is None:  # one plain text
        bytes_per_token = _total_file_bytes(entry.sources) / entry.train.tokens
    size = math.ceil(sequence * bytes_per_token * 1.1 / 100) * 100  # further text may have longer tokens
    return f"two documents, or a text of more than {sequence:,} tokens (about {size:,} bytes)"


def _describe_files(sources: Sequence[Source]) -> str:
    return f"{join_names(sources)} ({_total_file_bytes(sources):,} bytes)"


def _total_file_bytes(sources: Sequence[Source]) -> int:
    return sum(source.path.stat().st_size for source in sources)
