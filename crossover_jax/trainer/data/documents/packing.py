"""From the index of pieces to rows: which pieces are held out, and which share a row. Memory does not grow."""

import bisect
import pathlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Int

from crossover_jax.trainer.data.documents.pieces import PIECE

WINDOW = 2**14  # pieces that are packed together
LOTS = 2**16  # a piece draws one of these, and those with the lowest are held out
GOLDEN = 2654435761  # 2³² over the golden ratio: its multiples spread evenly


class HeldOut(NamedTuple):
    """The pieces whose lot is below `threshold`. All pieces of a document draw one lot, unless `by_piece`."""

    threshold: int
    by_piece: bool = False

    def of(self, pieces: np.ndarray) -> Bool[np.ndarray, "pieces"]:
        return _lots(pieces, self.by_piece) < self.threshold


def windows(index: pathlib.Path) -> Iterator[np.ndarray]:
    """The pieces in an index, some at a time."""
    with open(index, "rb") as file:
        while data := file.read(WINDOW * PIECE.itemsize):
            yield np.frombuffer(data, PIECE)


def hold_out(index: pathlib.Path, fraction: float) -> HeldOut:
    """Choose this fraction of the documents by their text, so that copies of a document stay together.

    If the documents are too few, too unequal or all the same, so that this misses the fraction, pieces are chosen.
    """
    if fraction == 0:
        return HeldOut(0)
    threshold, share = _threshold(index, fraction, by_piece=False)
    if fraction / 10 <= share <= max(2 * fraction, 0.25):
        return HeldOut(threshold)
    threshold, _ = _threshold(index, fraction, by_piece=True)
    return HeldOut(threshold, by_piece=True)


def best_fit(lengths: Sequence[int], capacity: int) -> list[list[int]]:
    """Rows of indices into `lengths`. From the longest on, each goes into the fullest row that has room for it.

    Reference: Ding et al., Fewer Truncations Improve Language Modeling, arXiv:2404.10830.

    >>> best_fit([3, 6, 5, 2, 4], 10)
    [[1, 4], [2, 0, 3]]
    """
    rows: list[list[int]] = []
    rooms: list[int] = []  # sorted: the amounts of room that some row has
    rows_by_room: dict[int, list[list[int]]] = {}
    for piece in sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True):
        place = bisect.bisect_left(rooms, lengths[piece])
        if place == len(rooms):
            room = capacity
            row = []
            rows.append(row)
        else:
            room = rooms[place]
            row = rows_by_room[room].pop()
            if not rows_by_room[room]:
                del rows_by_room[room]
                del rooms[place]
        row.append(piece)
        room -= lengths[piece]
        if room in rows_by_room:
            rows_by_room[room].append(row)
        elif room > 0:
            rows_by_room[room] = [row]
            bisect.insort(rooms, room)
    return rows


def _threshold(index: pathlib.Path, fraction: float, *, by_piece: bool) -> tuple[int, float]:
    """The lowest threshold that holds out the fraction, at least one and never all, and its share of the tokens."""
    draws = np.zeros(LOTS)
    tokens = np.zeros(LOTS)
    for pieces in windows(index):
        lots = _lots(pieces, by_piece)
        draws += np.bincount(lots[by_piece | (pieces["number"] == 0)], minlength=LOTS)
        tokens += np.bincount(lots, weights=pieces["length"], minlength=LOTS)
    if not draws.any():
        return 0, 0.0
    wanted = max(1, round(fraction * draws.sum()))
    last_held = int(draws.cumsum().searchsorted(wanted))
    threshold = min(last_held + 1, int(np.flatnonzero(draws)[-1]))
    return threshold, float(tokens[:threshold].sum() / tokens.sum())


def _lots(pieces: np.ndarray, by_piece: bool) -> Int[np.ndarray, "pieces"]:
    keys = pieces["key"]
    if by_piece:
        keys = pieces["start"].astype(np.uint32)
    return (keys * np.uint32(GOLDEN) >> 16).astype(np.int64)
