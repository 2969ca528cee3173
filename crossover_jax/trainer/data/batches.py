"""Batches for any number of workers and processes, from one stream of examples that they all share.

Three kinds of index occur here. A row is an index into the global batch. A position, `step * batch_size + row`, is an
index into the run's endless stream of examples. Shuffling maps a position to an index into the data set, which
`Split.read` calls a place.
"""

import functools
import math
import threading
from collections.abc import Callable
from typing import Any

import grain
import numpy as np
from jaxtyping import Int

from crossover_jax.trainer.data import augment as augmentation
from crossover_jax.trainer.data.datasets import Arrays, Dataset
from crossover_jax.trainer.data.grain_pipelines import Epochs
from crossover_jax.trainer.data.host import available_cores
from crossover_jax.trainer.data.partition import Partition
from crossover_jax.trainer.data.prefetch import PIECE, Piece, Prefetched
from crossover_jax.trainer.data.split import Draw, Split
from crossover_jax.trainer.data.streams import Ordered, Stream

_PERMUTATION_LOCK = threading.Lock()  # one thread computes each epoch's permutation while the others wait for it


def train_batches(
    dataset: Split,
    *,
    batch_size: int,
    num_workers: int,
    seed: int,
    part: tuple[slice, slice] | None = None,
    augment: bool = True,
    start_step: int = 0,
    num_threads: int | None = None,
    partition: Partition | None = None,
) -> grain.DatasetIterator:
    """Return an endless iterator over this process's training batches, from `start_step` on.

    The arrays have the shape `[local workers, per worker, ...]`. `batch_size` counts the examples of ALL workers.
    Shuffled epochs are concatenated into one stream. The batch of step t holds the stream's examples `t * batch_size`
    to `(t + 1) * batch_size`, so it may straddle two epochs and nothing is dropped. Worker w gets the w-th slice of the
    batch.

    `part` is the slice of `[workers, per worker]` that this process's devices hold (`crossover_jax.local_part`; None:
    all). The global batch is the same array, augmentation included, for any number of workers and processes. With a
    `partition`, each worker instead has a separate stream over its own subset of the data.

    The iterator is grain's. Its state is `{"next_index": step}`, and `set_state` resumes a run at any step, even with
    another number of workers; `close` ends its threads. Images on disk are decoded on `num_threads` threads (None: one
    for each core of this process), which changes no batch. Raises `ValueError` if the workers do not divide
    `batch_size`, and for `augment` with text.
    """
    # A `Dataset` that is neither encoded nor padded is text.
    if augment and isinstance(dataset, Dataset) and not dataset.is_encoded and dataset.pad is None:
        raise ValueError(f"`augment` must be False for {dataset.name}, got {augment}.")
    require_multiple("batch_size", batch_size, "num_workers", num_workers)
    if seed < 0:
        raise ValueError(f"`seed` must not be negative, got {seed}.")
    rows = np.arange(batch_size).reshape(num_workers, -1)[part or ...]
    read_examples = dataset.reader() if isinstance(dataset, Stream) else dataset.read

    def read(step: int, rows: np.ndarray) -> Piece:  # a pure function, so reading can start anywhere
        if partition is None:
            indices = _positions_to_indices(dataset, step * batch_size + rows, seed)
        else:
            workers, worker_rows = np.divmod(rows, batch_size // num_workers)
            indices, epochs = partition.places(workers, step * (batch_size // num_workers) + worker_rows, seed)
            if isinstance(dataset, Epochs):
                indices += epochs * len(dataset)
        return read_examples(indices, Draw(seed, step, rows, batch_size) if augment else None)

    iterator = _make_prefetching_iterator(dataset, read, rows, None, num_threads)
    iterator.set_state({"next_index": start_step})
    return iterator


def _positions_to_indices(dataset: Split, positions: np.ndarray, seed: int) -> np.ndarray:
    """Map positions in the run's stream of examples to indices of the data set."""
    if isinstance(dataset, Ordered):
        return positions
    indices = shuffle_indices(positions, len(dataset), seed)
    # An `Epochs` split is indexed by `epoch * len + i`, because its random transforms differ between epochs.
    if isinstance(dataset, Epochs):
        return indices + positions // len(dataset) * len(dataset)
    return indices


def eval_batches(
    dataset: Split, *, batch_size: int, rows: np.ndarray | None = None, num_threads: int | None = None
) -> grain.DatasetIterator:
    """Iterate once over a split of dicts, in batches whose key "mask" is False for padding."""
    return _iterate_padded_batches(
        dataset, batch_size, rows, num_threads, lambda examples, mask: {**examples, "mask": mask}
    )


def masked_batches(
    dataset: Split, *, batch_size: int, rows: np.ndarray | None = None, num_threads: int | None = None
) -> grain.DatasetIterator:
    """Iterate once over a split, in equally large batches `(examples, mask)`.

    `mask`, bool `[rows]`, is False for the repeated examples that pad the last batch. `rows` are the rows of each batch
    that this process's devices hold (None: all). `num_threads` and `close` are as in `train_batches`.
    """
    return _iterate_padded_batches(dataset, batch_size, rows, num_threads, lambda examples, mask: (examples, mask))


def whole_batches(
    dataset: Split, span: range, *, batch_size: int, rows: np.ndarray, num_threads: int | None = None
) -> grain.DatasetIterator:
    """Iterate over the examples in `span` as batches `(examples, mask, indices)`, padded by wrapping around.

    If a batch is cut into microbatches whose size divides the span's length, each microbatch therefore consists of
    consecutive real examples, and is either fully masked or fully counted.
    """

    def read(batch: int, rows: np.ndarray) -> Piece:
        positions = batch * batch_size + rows
        indices = span.start + positions % len(span)
        return dataset.read(indices, None), positions < len(span), indices.astype(np.int32)

    return _make_prefetching_iterator(dataset, read, rows, -(-len(span) // batch_size), num_threads)


def split_off_last_batch(num_examples: int, batch_size: int) -> list[tuple[range, int]]:
    """Return the index range and batch size of all full batches, and those of a shorter last batch.

    >>> split_off_last_batch(10, 4), split_off_last_batch(3, 4)
    ([(range(0, 8), 4), (range(8, 10), 2)], [(range(0, 3), 3)])
    """
    end = num_examples - num_examples % batch_size
    return [(span, min(batch_size, len(span))) for span in (range(end), range(end, num_examples)) if span]


def _iterate_padded_batches(
    dataset: Split,
    batch_size: int,
    rows: np.ndarray | None,
    num_threads: int | None,
    with_mask: Callable[[Piece, np.ndarray], Piece],
) -> Prefetched:
    def read(batch: int, rows: np.ndarray) -> Piece:
        indices = batch * batch_size + rows
        mask = indices < len(dataset)
        return with_mask(dataset.read(np.where(mask, indices, 0), None), mask)

    if rows is None:
        rows = np.arange(batch_size)
    return _make_prefetching_iterator(dataset, read, rows, -(-len(dataset) // batch_size), num_threads)


def batch_shapes(dataset: Split, rows: int) -> Any:
    """Return the shapes and dtypes of a batch of `rows` examples; a `Dataset` need not hold its examples."""
    return dataset.shapes(rows)


def eval_arrays(dataset: Dataset) -> Arrays:
    """Return the images `[examples, height, width, channels]` and labels of a whole split.

    Raises `ValueError` for images that are read from disk.
    """
    if dataset.is_encoded:
        raise ValueError(f"{dataset.name} is too large for memory; use `eval_batches`.")
    return Arrays(*dataset.source)


def _make_prefetching_iterator(
    dataset: Split,
    read: Callable[[int, np.ndarray], Piece],
    rows: np.ndarray,
    num_batches: int | None,
    num_threads: int | None,
) -> Prefetched:
    # Use one thread, because numpy is fastest on whole batches, and a stream can only be read sequentially.
    if not dataset.is_encoded or isinstance(dataset, Stream):
        return Prefetched(read, rows, num_batches=num_batches, piece=rows.size, num_threads=1)
    if num_threads is None:
        num_threads = available_cores()
    return Prefetched(read, rows, num_batches=num_batches, piece=PIECE, num_threads=num_threads)


def shuffle_indices(positions: Int[np.ndarray, "rows"], num_examples: int, seed: int) -> Int[np.ndarray, "rows"]:
    """Return the example indices at `positions` of an endless stream that is reshuffled in each epoch.

    >>> sorted(shuffle_indices(np.arange(5, 10), 5, seed=0).tolist())
    [0, 1, 2, 3, 4]
    """
    epochs, within = np.divmod(positions, num_examples)
    examples = np.empty_like(within)
    for epoch in np.unique(epochs):
        with _PERMUTATION_LOCK:
            permutation = _draw_epoch_permutation(num_examples, seed, int(epoch))
        examples[epochs == epoch] = permutation[within[epochs == epoch]]
    return examples


def count_unread(positions: range, num_examples: int, seed: int) -> int:
    """Count the examples that occur at none of these positions of the shuffled stream.

    >>> count_unread(range(5, 8), 5, seed=0), count_unread(range(3, 10), 5, seed=0)
    (2, 0)
    """
    if positions.stop >= end_of_whole_epoch(positions.start, num_examples):
        return 0
    return num_examples - len(
        np.unique(shuffle_indices(np.arange(positions.start, positions.stop), num_examples, seed))
    )


def end_of_whole_epoch(position: int, num_examples: int) -> int:
    """Return the stream position at the end of the first full epoch that starts at or after `position`."""
    return (math.ceil(position / num_examples) + 1) * num_examples


@functools.lru_cache(maxsize=2)  # a batch can span two epochs; drawing a permutation again takes 20 ms for 1.28 million
def _draw_epoch_permutation(num_examples: int, seed: int, epoch: int) -> np.ndarray:
    order = np.arange(num_examples, dtype=np.min_scalar_type(num_examples))  # half the memory of `permutation`
    np.random.default_rng((seed, augmentation.SHUFFLE_SALT, epoch)).shuffle(order)
    return order


def require_multiple(name: str, value: int, of: str, divisor: int) -> None:
    """Raise `ValueError` unless the argument `name` is a positive multiple of the argument `of`."""
    if divisor < 1:
        raise ValueError(f"`{of}` must be at least 1, got {divisor}.")
    if value < 1 or value % divisor:
        below = value // divisor * divisor
        near = " or ".join(str(multiple) for multiple in (below, below + divisor) if multiple > 0)
        raise ValueError(
            f"`{name}` must be a multiple of `{of}`, got {value} and {divisor}; the nearest `{name}` is {near}."
        )
