"""Reads packed token sequences from the cache by memory map.

A row is one packed sequence. It consists of pieces: whole documents, or slices of a document longer than a sequence.
"""

import mmap
import pathlib

import jax
import numpy as np

from crossover_jax.finetuning.data.documents.batch_shapes import FIELDS, batch_shapes
from crossover_jax.finetuning.data.documents.encoder import TOKEN, UNTRAINED
from crossover_jax.finetuning.data.documents.packing import WINDOW
from crossover_jax.finetuning.data.documents.pieces import PIECE
from crossover_jax.finetuning.data.documents.store import OFFSET, Entry, Part
from crossover_jax.trainer.data.split import Draw


class Packed:
    """A `Split` whose examples are rows of `sequence` tokens.

    A batch has four arrays `[rows, sequence]`: "tokens"; "positions", which restart in each document; "segments", the
    document's number in its row, or 0 for padding; and "trained", whether the token is a target, to be predicted from
    those before it. A document's first token is never a target.

    Attributes:
      origin: names the files, for the scores of an evaluation.
      mean_weight: the trained tokens per row.
      has_chats: whether any row went through the chat template.
    """

    is_encoded = False

    def __init__(self, entry: Entry, part: Part, sequence: int, origin: str = ""):
        self._sequence = sequence
        self._tokens = _Mapped(entry.folder / "tokens", TOKEN)
        self._pieces = _Mapped(entry.folder / f"{part.name}.pieces", PIECE)
        self._rows = _Mapped(entry.folder / f"{part.name}.rows", OFFSET)
        self._longest_left_out = entry.counts.longest
        self.part = part
        self.origin = origin
        self.digest = f"text:{part.rows}:{part.hash}"
        self.mean_weight = part.trained / part.rows
        self.has_chats = entry.counts.chats > 0

    def __len__(self) -> int:
        return self.part.rows

    def shapes(self, rows: int) -> dict[str, jax.ShapeDtypeStruct]:
        return batch_shapes(rows, self._sequence)

    def read(self, places: np.ndarray, draw: Draw | None) -> dict[str, np.ndarray]:
        del draw  # text is not augmented
        batch = {name: np.zeros((len(places), self._sequence), dtype) for name, dtype in FIELDS.items()}
        for row, index in enumerate(places):
            column = 0
            for segment, (start, length) in enumerate(self.pieces(index), 1):
                target = np.s_[row, column : column + length]
                batch["tokens"][target], batch["trained"][target] = self.piece(start, length)
                batch["positions"][target] = np.arange(length)
                batch["segments"][target] = segment
                column += length
            for mapped in (self._tokens, self._pieces, self._rows):
                mapped.release()
        return batch

    def histogram(self, field: str) -> np.ndarray:
        """Count the document pieces by their "length", or by their number of "trained" tokens."""
        counts = np.zeros(self._sequence + 1, np.int64)
        for start in range(0, self.part.pieces, WINDOW):
            counts += np.bincount(self._pieces.array[start : start + WINDOW][field], minlength=len(counts))
            self._pieces.release()
        return counts

    def longest_document(self) -> int:
        """Return the longest document's token count, even if it was left out. Plain text counts up to one sequence."""
        return max(self._longest_left_out, int(np.flatnonzero(self.histogram("length"))[-1]))

    def pieces(self, row: int) -> list[tuple[int, int]]:
        """Return the start and length of each document piece in a packed sequence."""
        first, stop = self._rows.array[row : row + 2]
        return self._pieces.array[first:stop][["start", "length"]].tolist()

    def piece(self, start: int, length: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the token ids and the loss mask of one document piece."""
        stored = self._tokens.array[start : start + length]
        trained = stored < UNTRAINED
        trained[0] = False
        return stored & ~UNTRAINED, trained


class _Mapped:
    """A memory-mapped file as an array."""

    def __init__(self, path: pathlib.Path, dtype: np.dtype):
        with open(path, "rb") as file:
            self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        self._map.madvise(mmap.MADV_RANDOM)
        self.array = np.frombuffer(self._map, dtype)

    def release(self) -> None:
        """Drop the mapped pages, which would otherwise count as this process's memory. The OS still caches them."""
        self._map.madvise(mmap.MADV_DONTNEED)
