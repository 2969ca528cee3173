"""Prefetches batches on background threads.

Each thread reads one piece, a few rows of a batch, at a time, so memory and latency do not grow with the batch size.
"""

import math
import threading
from collections.abc import Callable
from typing import Any

import grain
import jax
import numpy as np

from crossover_jax.trainer.data.split import is_column

Batch = Any  # a tree of numpy arrays
Piece = Any  # the same, but decoded images stay a list, which saves copying them twice
PIECE = 16  # images that a thread decodes in one go, in about 40 ms
READ_AHEAD = 128  # the most pieces to prefetch (300 MB of ImageNet), unless two per thread are more


class Prefetched(grain.DatasetIterator[Batch]):
    """Iterates over batches that threads read ahead.

    Batch t is `read(t, rows)`, with `rows.shape` as its leading axes. The state is `{"next_index": t}`.

    `read` must be a pure function of a batch's number and a vector of rows. It is called for `piece` rows at a time on
    `num_threads` threads, so the batches are the same for any number of threads. `num_batches` None means endless.
    """

    def __init__(
        self,
        read: Callable[[int, np.ndarray], Piece],
        rows: np.ndarray,
        *,
        num_batches: int | None,
        piece: int,
        num_threads: int,
    ):
        pieces_per_batch = math.ceil(rows.size / piece)
        pieces = np.array_split(rows.reshape(-1), pieces_per_batch)
        threads: set[threading.Thread] = set()

        def read_piece(index: int) -> Piece:
            threads.add(threading.current_thread())
            batch, piece_index = divmod(int(index), pieces_per_batch)
            return read(batch, pieces[piece_index])

        ahead = max(2 * num_threads, min(pieces_per_batch, READ_AHEAD))
        stream = grain.MapDataset.range(2**62 if num_batches is None else num_batches * pieces_per_batch).map(
            read_piece
        )
        super().__init__(iter(stream.to_iter_dataset(grain.ReadOptions(num_threads, prefetch_buffer_size=ahead))))
        self._shape = rows.shape
        self._per_batch = pieces_per_batch
        self._threads = threads

    def __next__(self) -> Batch:
        size = math.prod(self._shape)
        batch: list[np.ndarray] = []
        treedef: Any = None
        filled = 0
        for _ in range(self._per_batch):
            piece, treedef = jax.tree.flatten(next(self._parent), is_leaf=is_column)
            if not batch:
                batch = [np.empty((size, *column[0].shape), column[0].dtype) for column in piece]
            for array, column in zip(batch, piece, strict=True):
                target = array[filled : filled + len(column)]
                if is_column(column):
                    np.stack(column, out=target)
                else:
                    target[:] = column
            filled += len(piece[0])
        return treedef.unflatten(column.reshape(*self._shape, *column.shape[1:]) for column in batch)

    def get_state(self) -> dict[str, Any]:
        return {"next_index": self._parent.get_state()["next_index"] // self._per_batch}

    def set_state(self, state: dict[str, Any]) -> None:
        self._parent.set_state({"next_index": state["next_index"] * self._per_batch})

    def close(self) -> None:
        """Drop what was read ahead, and wait for the threads, each of which finishes at most one piece."""
        super().close()
        for thread in list(self._threads):
            thread.join()
