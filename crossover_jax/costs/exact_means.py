"""Sizes the small exact means that accompany gossip: the low-rank mean of the weights, and Adam's statistics.

Only shapes are read here. `algorithms/low_rank_mean.py` and `algorithms/sketches.py` send what is counted.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from crossover_jax.costs.transfers import BYTES

Shape = tuple[int, ...]
BASIS_BYTES, PROJECTION_BYTES = 2, 4  # float16 and float32
NUM_PROJECTIONS = 32  # of each leaf's gradient, which Adam averages; with fewer, its steps were too short
NORM_PROJECTIONS = 512  # of the whole gradient, for clipping; they give its norm to about 3 %
STEP_PROJECTIONS = 256  # of each matrix's step, by which Muon measures what the mean loses of it
SCOPE = "exact_means"  # names the low-rank mean and the sketches in compiled programs and profiles
FEWEST_FOR_MEAN = 8  # fewer workers lose too little to gossip to pay for the low-rank mean
ZERO_CHECK_BITS = 16  # of the checksum by which the low-rank mean compares where the workers have zeros
MAX_RANK = 12  # at 8B, the mean then adds 5 % to a step on about the link on which the gossip itself does


def default_rank(shapes: Sequence[Shape], num_workers: int) -> int:
    """Return the rank of the low-rank mean for leaves of these shapes; 0 means none.

    It is half the number of workers, and at most 12. It is lowered until the mean and Adam's projections together send
    no more than two further peers would. Fewer than eight workers get none.

    >>> [default_rank([(4096, 4096)], n) for n in (4, 8, 64)], default_rank([(64, 64)], 64)
    ([0, 4, 12], 5)
    """
    if num_workers < FEWEST_FOR_MEAN:
        return 0
    allowed = 2 * BYTES["int8"] * sum(map(math.prod, shapes))
    room = allowed / (2 * (num_workers - 1) / num_workers) - _projection_bytes(shapes)
    ranks = range(min(num_workers // 2, MAX_RANK), 0, -1)
    return next((rank for rank in ranks if low_rank_bytes(shapes, rank) <= room), 0)


class MatrixAxes(NamedTuple):
    """The axes of a leaf, seen as a stack of matrices."""

    stack: tuple[int, ...]
    rows: tuple[int, ...]
    columns: tuple[int, ...]

    def sizes(self, shape: Shape) -> tuple[int, ...]:
        """Return the number of matrices, of their rows and of their columns."""
        return tuple(math.prod(shape[axis] for axis in axes) for axes in self)


def find_matrix_axes(shape: Shape) -> MatrixAxes:
    """View a leaf as a stack of matrices, by its shape alone.

    The longest axis gives the rows, and the second longest the columns. From the last axis backwards, the others join
    the columns as long as those do not outnumber the rows. What is left is the stack.

    >>> [find_matrix_axes(shape).sizes(shape) for shape in [(64,), (3, 3, 3, 64), (32, 1024, 4096), (4096, 32, 8, 128)]]
    [(1, 64, 1), (1, 64, 27), (32, 4096, 1024), (32, 4096, 1024)]
    """
    by_length = sorted(range(len(shape)), key=lambda axis: (shape[axis], axis))
    rows, columns, stack = by_length[-1:], by_length[-2:-1], sorted(by_length[:-2])
    while stack and math.prod(shape[axis] for axis in (*columns, stack[-1])) <= shape[rows[0]]:
        columns.append(stack.pop())
    return MatrixAxes(tuple(stack), tuple(rows), tuple(sorted(columns)))


def find_summed_axes(shape: Shape) -> list[tuple[int, ...]]:
    """Return the axes that each of the sums of Adam's second moment removes. A vector is sent whole.

    >>> find_summed_axes((32, 1024, 4096)), find_summed_axes((1, 64))
    ([(1,), (2,)], [()])
    """
    axes = find_matrix_axes(shape)
    _, num_rows, num_columns = axes.sizes(shape)
    return [axes.columns, axes.rows] if num_rows + num_columns < num_rows * num_columns else [()]


def is_averaged_whole(shape: Shape, rank: int) -> bool:
    """Return whether a leaf takes no more bytes than its bases and projections would, as a vector does."""
    return PROJECTION_BYTES * math.prod(shape) <= _factor_bytes(shape, rank)


def low_rank_bytes(shapes: Sequence[Shape], rank: int) -> int:
    """Count the bytes that the low-rank mean all-reduces in a step.

    >>> low_rank_bytes([(100, 300), (300,)], rank=2)
    6000
    """
    return sum(min(PROJECTION_BYTES * math.prod(shape), _factor_bytes(shape, rank)) for shape in shapes)


def zero_check_bytes(shapes: Sequence[Shape], rank: int) -> int:
    """Count the bytes of the checksums that the low-rank mean all-reduces beside `low_rank_bytes`."""
    return PROJECTION_BYTES * ZERO_CHECK_BITS * sum(not is_averaged_whole(shape, rank) for shape in shapes if rank)


def _factor_bytes(shape: Shape, rank: int) -> int:
    num_matrices, num_rows, num_columns = find_matrix_axes(shape).sizes(shape)
    return (BASIS_BYTES + PROJECTION_BYTES) * rank * num_matrices * (num_rows + num_columns)


def count_spans(shapes: Sequence[Shape], rank: int | None) -> int:
    """Count the numbers in the spans of the low-rank mean. For a `rank` of None, count the most that any may need."""

    def count(shape: Shape, rank: int) -> int:
        return 0 if is_averaged_whole(shape, rank) else _factor_bytes(shape, rank) // (BASIS_BYTES + PROJECTION_BYTES)

    return sum(
        max(count(shape, each) for each in (range(MAX_RANK + 1) if rank is None else [rank])) for shape in shapes
    )


def count_adam_statistics(shapes: Sequence[Shape]) -> int:
    """Count the numbers that Adam posts to the default gossip: projections, two products, sums and a clock."""
    return (NUM_PROJECTIONS + 2) * len(shapes) + _count_sums(shapes) + 1


def _count_muon_statistics(shapes: Sequence[Shape]) -> int:
    """Count the numbers that Muon posts. Shapes do not tell tables from hidden matrices, so all count as the latter."""
    vectors = [shape for shape in shapes if len(shape) < 2]
    return (STEP_PROJECTIONS + 1) * (len(shapes) - len(vectors)) + 1 + count_adam_statistics(vectors)


def default_all_reduce_bytes(shapes: Sequence[Shape], rank: int, num_workers: int, *, optimizer: str) -> int:
    """Count the bytes in the one all-reduce of the default gossip.

    It has the low-rank mean and the next spans, each worker's grid and checksum for each leaf, and the statistics
    of the `optimizer`, if that is "adamw" or "muon".
    """
    whole = sum(math.prod(shape) for shape in shapes if rank and is_averaged_whole(shape, rank))
    figures = num_workers * (2 * len(shapes) + 1) + 3
    statistics = {"adamw": count_adam_statistics(shapes), "muon": _count_muon_statistics(shapes)}.get(optimizer, 0)
    return PROJECTION_BYTES * (whole + math.ceil(1.5 * count_spans(shapes, rank)) + figures + statistics)


def assume_shapes(params: float) -> list[Shape]:
    """Return the shapes of a typical model of this size: a stack of square matrices that widen with its cube root.

    >>> assume_shapes(8e9)
    [(320, 5000, 5000)]
    """
    width = math.ceil(2.5 * math.cbrt(params))
    return [(max(1, round(params / width**2)), width, width)]


def measurement_bytes(shapes: Sequence[Shape]) -> int:
    """Count the bytes that Adam all-reduces in a step: projections of gradients, and sums of second moments.

    >>> measurement_bytes([(100, 300), (10,)])
    1824
    """
    return _projection_bytes(shapes) + PROJECTION_BYTES * _count_sums(shapes)


def _count_sums(shapes: Sequence[Shape]) -> int:
    sizes = (
        (length for i, length in enumerate(shape) if i not in axes)
        for shape in shapes
        for axes in find_summed_axes(shape)
    )
    return sum(map(math.prod, sizes))


def _projection_bytes(shapes: Sequence[Shape]) -> int:
    """Count the bytes of each leaf's projections, and of two products."""
    return sum(PROJECTION_BYTES * (min(math.prod(shape), NUM_PROJECTIONS) + 2) for shape in shapes)
