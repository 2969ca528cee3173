"""Writes tokens to disk with an index of pieces. A piece is a document, or as much of it as a sequence holds."""

import hashlib
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import BinaryIO

import numpy as np

from crossover_jax.finetuning.data.documents import encoder, kinds
from crossover_jax.finetuning.data.documents.encoder import TOKEN, BadRow, Counts, Encoded, Masked, Place, hash_text
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import BadInput
from crossover_jax.finetuning.huggingface.tokenizer import Ids, Tokenizer

PIECE = np.dtype(
    [
        ("start", "<i8"),  # the offset in the token file, in tokens
        ("length", "<i4"),
        ("trained", "<i4"),  # the number of tokens that the loss covers
        ("number", "<u4"),  # the piece's index within its document
        ("key", "<u4"),  # a hash of its document's text
    ]
)
SECTION = 2**16  # characters; a longer text is tokenized in sections
BATCH = 2**20  # characters that are tokenized at a time
# Tokenizers split text at these places anyway: before a single space, or else after a single line break.
CUTS = (re.compile(r".*\S(?= \w)", re.DOTALL), re.compile(r".*\S\n(?=\S)", re.DOTALL))


class Writer:
    """Writes documents to a token file and an index file, with only one batch of text in memory at a time."""

    def __init__(self, tokenizer: Tokenizer, reading: Reading, tokens: BinaryIO, index: BinaryIO):
        self._tokenizer = tokenizer
        self._sequence = reading.sequence
        self._vocab_size = reading.vocab_size
        self._drops_spaces = tokenizer.always_adds_space
        self._tokens = tokens
        self._index = index
        self._num_tokens = 0
        self._texts: list[str] = []
        self._places: list[Place] = []
        self._characters = 0
        # Index records that are not yet written, with the fields of `PIECE`: (start, length, trained, number, key).
        self._pieces: list[tuple[int, int, int, int, int]] = []
        self.hash = hashlib.sha256()  # of the tokens
        self.counts = Counts()
        self.example: tuple[int, int] | None = None  # start and length of the first piece that has a prompt

    def add(self, encoded: Encoded) -> None:
        """Write or queue the documents of an encoded batch. Raises `BadRow`."""
        self.counts.add(encoded.counts)
        for place, document in zip(encoded.places, encoded.documents, strict=True):
            if isinstance(document, Masked):
                self._add_masked(document)
            elif len(document) <= SECTION:
                self._queue_text(document, place)
            else:
                self._add_sections(sections([document]), place)

    def add_plain(self, blocks: Iterator[str], place: Place) -> None:
        """Tokenize a plain-text file as one document. Raises `BadRow`."""
        self.counts.rows += 1
        try:
            self._add_sections(sections(blocks), place)
        except BadInput as error:
            raise BadRow(str(error), (place[0], error.number)) from None

    def flush(self) -> None:
        """Tokenize the queued texts, and write their tokens and index records."""
        if self._texts:
            ids, stops = self._tokenizer.encode_documents(self._texts)
            if self._vocab_size is not None:
                self._require_embedded(ids, self._places[stops.searchsorted(ids.argmax(), side="right")])
            start = self._write(ids)
            for stop, text in zip((start + stops).tolist(), self._texts, strict=True):
                if 1 < stop - start <= self._sequence:  # the common case: the document is a single piece
                    self._pieces.append((start, stop - start, stop - start - 1, 0, hash_text(text)))
                else:
                    self._cut_into_pieces(start, stop, hash_text(text))
                start = stop
        self._texts = []
        self._places = []
        self._characters = 0
        self._write_index()

    def _queue_text(self, text: str, place: Place) -> None:
        self._places.append(place)
        self._texts.append(text)
        self._flush_if_full(len(text))

    def _add_sections(self, parts: Iterator[str], place: Place) -> None:
        """Tokenize a long document section by section, and write it."""
        first = next(parts, "")
        second = next(parts, None)
        if second is None:
            if first.strip():
                self._queue_text(first, place)
            else:
                self.counts.account.note("row", kinds.EMPTY.fate, place)
            return
        start = self._num_tokens
        later = itertools.chain([second], parts)
        if self._drops_spaces:
            later = (part.removeprefix(" ") for part in later)
        parts = itertools.chain([first], later)
        ids = np.zeros(0, np.int64)
        while batch := list(itertools.islice(parts, BATCH // SECTION)):
            ids = np.concatenate(self._tokenizer.encode_batch(batch))
            if self._num_tokens == start:
                ids = self._tokenizer.with_bos(ids)
            self._require_embedded(ids, place)
            self._write(ids)
        self._write(self._tokenizer.with_eos(ids)[len(ids) :])
        self._cut_into_pieces(start, self._num_tokens, hash_text(first))

    def _add_masked(self, document: Masked) -> None:
        """Write a tokenized chat or completion with its loss mask."""
        stored = np.frombuffer(document.tokens, TOKEN)
        start = self._write(stored)
        self._pieces.append((start, len(stored), document.num_trained, 0, document.key))
        if self.example is None:
            self.example = (start, len(stored))
        self._flush_if_full(len(stored))

    def _require_embedded(self, ids: Ids, place: Place) -> None:
        """Raise `BadRow` for a token that the model's embedding lacks."""
        try:
            encoder.require_embedded(ids, self._tokenizer, self._vocab_size)
        except BadInput as error:
            raise BadRow(str(error), place) from None

    def _cut_into_pieces(self, start: int, stop: int, key: int) -> None:
        """Index a document's tokens as pieces of at most one sequence each.

        Nothing predicts the first token of a piece, so a piece of one token is left out.
        """
        for number, first in enumerate(range(start, stop - 1, self._sequence)):
            length = min(self._sequence, stop - first)
            self._pieces.append((first, length, length - 1, number, key))
            if number % 4096 == 4095:
                self._write_index()

    def _flush_if_full(self, characters: int) -> None:
        """Count newly queued characters, and flush when they fill a batch."""
        self._characters += characters + 32  # the constant covers each row's overhead
        if self._characters >= BATCH:
            self.flush()

    def _write(self, ids: Ids) -> int:
        """Append tokens to the token file, and return the offset of the first."""
        stored = ids.astype(TOKEN, copy=False)
        self._tokens.write(stored.data)
        self.hash.update(stored.data)
        self._num_tokens += len(ids)
        return self._num_tokens - len(ids)

    def _write_index(self) -> None:
        self._index.write(np.array(self._pieces, PIECE).tobytes())
        self._pieces = []


def sections(blocks: Iterable[str]) -> Iterator[str]:
    """Split streamed text into sections of at most `SECTION` characters, independently of the block boundaries."""
    text = ""
    for block in blocks:
        text += block
        start = 0
        while len(text) - start > SECTION:
            stop = _find_last_word_boundary(text, start + SECTION // 2, start + SECTION)
            yield text[start:stop]
            start = stop
        text = text[start:]
    if text:
        yield text


def _find_last_word_boundary(text: str, start: int, stop: int) -> int:
    for pattern in CUTS:
        if match := pattern.match(text, start, stop):
            return match.end()
    return stop
