"""Holds out documents for evaluation, and packs their pieces into sequences, in constant memory.

A piece is a document, or a slice of one that is longer than a sequence. The index file has a `PIECE` record for each.
Pieces are hashed into buckets, and those in the buckets below a threshold are held out. Packing works on one window of
`WINDOW` consecutive pieces at a time.
"""

import bisect
import pathlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Int

from crossover_jax.finetuning.data.documents.pieces import PIECE

WINDOW = 2**14  # pieces that are packed together
NUM_BUCKETS = 2**16  # hash buckets; the pieces in the lowest ones are held out
GOLDEN = 2654435761  # the multiplier for Fibonacci hashing: 2³² over the golden ratio


class HeldOut(NamedTuple):
    """Selects the pieces whose hash bucket is below `threshold`. A document has one bucket, unless `by_piece`."""

    threshold: int
    by_piece: bool = False

    def of(self, pieces: np.ndarray) -> Bool[np.ndarray, "pieces"]:
        """Return a mask of the document pieces that are held out for evaluation."""
        return _hash_to_buckets(pieces, self.by_piece) < self.threshold


def read_windows(index: pathlib.Path) -> Iterator[np.ndarray]:
    """Yield the records of an index file in chunks of `WINDOW` document pieces."""
    with open(index, "rb") as file:
        while data := file.read(WINDOW * PIECE.itemsize):
            yield np.frombuffer(data, PIECE)


def hold_out(index: pathlib.Path, fraction: float) -> HeldOut:
    """Choose this fraction of the documents for evaluation by their hashes, so that copies stay together.

    With few, very unequal or identical documents, the held-out share of tokens can be far from `fraction`. Individual
    pieces are then held out instead.
    """
    if fraction == 0:
        return HeldOut(0)
    threshold, share = _find_threshold(index, fraction, by_piece=False)
    if fraction / 10 <= share <= max(2 * fraction, 0.25):
        return HeldOut(threshold)
    threshold, _ = _find_threshold(index, fraction, by_piece=True)
    return HeldOut(threshold, by_piece=True)


def best_fit(lengths: Sequence[int], capacity: int) -> list[list[int]]:
    """Pack items into rows of `capacity` by best-fit decreasing, and return the indices in each row.

    Reference: Ding et al., Fewer Truncations Improve Language Modeling, arXiv:2404.10830.

    >>> best_fit([3, 6, 5, 2, 4], 10)
    [[1, 4], [2, 0, 3]]
    """
    rows: list[list[int]] = []
    free_spaces: list[int] = []  # the distinct amounts of free space in the rows, sorted
    rows_by_free_space: dict[int, list[list[int]]] = {}
    for piece in sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True):
        index = bisect.bisect_left(free_spaces, lengths[piece])
        if index == len(free_spaces):
            free = capacity
            row = []
            rows.append(row)
        else:
            free = free_spaces[index]
            row = rows_by_free_space[free].pop()
            if not rows_by_free_space[free]:
                del rows_by_free_space[free]
                del free_spaces[index]
        row.append(piece)
        free -= lengths[piece]
        if free in rows_by_free_space:
            rows_by_free_space[free].append(row)
        elif free > 0:
            rows_by_free_space[free] = [row]
            bisect.insort(free_spaces, free)
    return rows


def _find_threshold(index: pathlib.Path, fraction: float, *, by_piece: bool) -> tuple[int, float]:
    """Return the lowest hash threshold that holds out `fraction`, and the share of tokens below it.

    It holds out at least one document or piece, and never all.
    """
    counts = np.zeros(NUM_BUCKETS)
    tokens = np.zeros(NUM_BUCKETS)
    for pieces in read_windows(index):
        buckets = _hash_to_buckets(pieces, by_piece)
        # To count documents, count only their first pieces.
        counts += np.bincount(buckets[by_piece | (pieces["number"] == 0)], minlength=NUM_BUCKETS)
        tokens += np.bincount(buckets, weights=pieces["length"], minlength=NUM_BUCKETS)
    if not counts.any():
        return 0, 0.0
    wanted = max(1, round(fraction * counts.sum()))
    last_held = int(counts.cumsum().searchsorted(wanted))
    threshold = min(last_held + 1, int(np.flatnonzero(counts)[-1]))
    return threshold, float(tokens[:threshold].sum() / tokens.sum())


def _hash_to_buckets(pieces: np.ndarray, by_piece: bool) -> Int[np.ndarray, "pieces"]:
    keys = pieces["key"]
    if by_piece:
        keys = pieces["start"].astype(np.uint32)
    return (keys * np.uint32(GOLDEN) >> 16).astype(np.int64)
