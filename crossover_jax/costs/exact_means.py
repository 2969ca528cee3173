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
SCOPE = "exact_means"  # names the low-rank mean and the sketches in compiled programs and profiles
FEWEST_FOR_MEAN = 8  # fewer workers lose too little to gossip to pay for the low-rank mean
RENEWAL_STEPS = 64, 4096  # at 8B, the slices then add a ninth to the bytes of the low-rank mean of eight workers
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


def find_slice(shape: Shape) -> tuple[int, int]:
    """Return the axis and the thickness of the slices in which the reference of a leaf is renewed, one at each step.

    A leaf takes about as many steps as a square matrix of its size has rows, within `RENEWAL_STEPS`. So its slice costs
    about as much as a third of a direction of the low-rank mean.

    >>> [find_slice(shape) for shape in [(256,), (512, 512), (32, 4096, 14336)]]
    [(0, 4), (0, 1), (2, 3)]
    """
    fewest, most = RENEWAL_STEPS
    steps = min(max(math.isqrt(math.prod(shape)), fewest), most)
    return shape.index(max(shape)), max(1, max(shape) // steps)


def renewal_bytes(shapes: Sequence[Shape]) -> int:
    """Count the bytes that a step all-reduces so that the reference follows the model."""
    shapes = [shape or (1,) for shape in shapes if all(shape)]
    return sum(PROJECTION_BYTES * find_slice(shape)[1] * math.prod(shape) // max(shape) for shape in shapes)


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
    sums = (
        math.prod(shape) // math.prod(shape[i] for i in axes) for shape in shapes for axes in find_summed_axes(shape)
    )
    return _projection_bytes(shapes) + PROJECTION_BYTES * sum(sums)


def _projection_bytes(shapes: Sequence[Shape]) -> int:
    """Count the bytes of each leaf's projections, and of two products."""
    return sum(PROJECTION_BYTES * (min(math.prod(shape), NUM_PROJECTIONS) + 2) for shape in shapes)
