"""What the user is told about the text: what became of the rows, and one example with its mask."""

import itertools
import math
from collections.abc import Iterator, Sequence

from crossover_jax.trainer.data.documents import formats
from crossover_jax.trainer.data.documents.listing import listed
from crossover_jax.trainer.data.documents.packed import Packed
from crossover_jax.trainer.data.documents.sources import Source
from crossover_jax.trainer.data.documents.store import Entry, Part
from crossover_jax.trainer.huggingface.tokenizer import Tokenizer

REASONS = {
    "long": "left out for more than {sequence:,} tokens (--config.dataset.sequence={longest} would keep all)",
    "untrained": "left out with nothing to train (no completion, or no answer of the assistant)",
    "empty": "left out as empty",
    "tools": "with tools or their calls, which the model's chat template does not show",
}
SHOWN_RUNS = 8  # of trained and untrained tokens in the example
SHOWN_CHARACTERS = 240  # of each run


def notes(entry: Entry, sequence: int) -> Iterator[str]:
    """A clause for each kind of row that was not taken as it is."""
    counts = entry.counts
    for reason, wording in REASONS.items():
        if reason in counts.noted:
            file_number, number = counts.first_places[reason]
            source = entry.sources[file_number]
            what = wording.format(sequence=sequence, longest=counts.longest)
            where = f"{source.name}, {formats.unit(source)} {number}"
            yield f"{counts.noted[reason]:,} of {counts.rows:,} rows {what}, first {where}"


def summary(title: str, origin: str, part: Part, sequence: int) -> str:
    filled = part.tokens / (part.rows * sequence)
    return (
        f"{title}: {origin}: {part.tokens:,} tokens, {part.trained:,} of them trained, in {part.rows:,} rows of "
        f"{sequence:,} ({filled:.0%} full)"
    )


def example(entry: Entry, rows: Packed, tokenizer: Tokenizer) -> str:
    """A document as the model sees it, with a line for each run of tokens that are trained or are not."""
    ids, trained = rows.piece(*(entry.counts.example or rows.pieces(0)[0]))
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
    causes = "; ".join(notes(entry, sequence)) or "it has no rows"
    needed = "at least one row with text"
    if holds_out:
        needed = _needed(sequence)
    return ValueError(f"{_sized(entry.sources)} has nothing to train on ({causes}): it needs {needed}.")


def nothing_to_hold_out(entry: Entry, sequence: int) -> ValueError:
    causes = "".join(f"; {note}" for note in notes(entry, sequence))
    return ValueError(
        f"{_sized(entry.sources)} has too little text to hold a part out ({entry.train.tokens:,} tokens{causes}): it "
        f"needs {_needed(sequence, entry)}; add text, lower --config.dataset.sequence, or name --eval_data."
    )


def _needed(sequence: int, entry: Entry | None = None) -> str:
    bytes_per_token = 4.0  # of English
    if entry is not None and entry.counts.rows == 1 and entry.counts.example is None:  # one plain text
        bytes_per_token = _size(entry.sources) / entry.train.tokens
    size = math.ceil(sequence * bytes_per_token * 1.1 / 100) * 100  # further text may have longer tokens
    return f"two documents, or a text of more than {sequence:,} tokens (about {size:,} bytes)"


def _sized(sources: Sequence[Source]) -> str:
    return f"{listed(sources)} ({_size(sources):,} bytes)"


def _size(sources: Sequence[Source]) -> int:
    return sum(source.path.stat().st_size for source in sources)
