"""Cuts leaves into boxes, which are rectangular slices, and groups these into messages of a bounded size."""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax.exchange.cuts import Packing
from crossover_jax.islands.transfer import shards

LARGEST_MESSAGE = 1 << 21  # elements
Shape = tuple[int, ...]
Slice = tuple[jax.ShapeDtypeStruct, Shape]  # a leaf, and the shape of a box in it


class Box(NamedTuple):
    """A rectangular slice of a leaf. It keeps the leaf's rank: XLA writes in place only what it need not reshape."""

    leaf: int
    start: Shape
    shape: Shape

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def slices(self) -> tuple[slice, ...]:
        return tuple(slice(start, start + length) for start, length in zip(self.start, self.shape, strict=True))


def from_packings(packings: Sequence[Packing], shapes: Sequence[Shape]) -> list[list[Box]]:
    """Return the rectangular leaf slices that make up each segment of a cut."""
    segments: list[list[Box]] = [[] for _ in packings[0].bounds[1:]]
    for packing in packings:
        for k, boxes in enumerate(segments):
            offset = 0
            for i in packing.leaves:
                size = math.prod(shapes[i])
                begin = max(packing.bounds[k] - offset, 0)
                end = min(packing.bounds[k + 1] - offset, size)
                boxes += [Box(i, *box) for box in _cover_flat_range(shapes[i], begin, end)]
                offset += size
            for i, dimension, length in packing.split:
                start = tuple(k * length if d == dimension else 0 for d in range(len(shapes[i])))
                boxes.append(Box(i, start, (*shapes[i][:dimension], length, *shapes[i][dimension + 1 :])))
    return segments


def _cover_flat_range(shape: Shape, begin: int, end: int) -> Iterator[tuple[Shape, Shape]]:
    """Yield starts and shapes of the boxes that cover the elements from `begin` to `end` of a flattened leaf.

    >>> list(_cover_flat_range((4, 10), 7, 32))
    [((0, 7), (1, 3)), ((1, 0), (2, 10)), ((3, 0), (1, 2))]
    """
    if not shape and begin < end:
        yield (), ()
        return
    while begin < end:
        row = math.prod(shape[1:])
        first, inside = divmod(begin, row)
        rows = (end - begin) // row
        if not inside and rows:
            yield (first, *[0] * len(shape[1:])), (rows, *shape[1:])
            begin += rows * row
        else:
            until = min(row, end - first * row)
            for start, part in _cover_flat_range(shape[1:], inside, until):
                yield (first, *start), (1, *part)
            begin = first * row + until


def split_into_messages(families: Sequence[Sequence[int]], shapes: Sequence[Shape]) -> list[list[Box]]:
    """Split leaves into messages of at most `LARGEST_MESSAGE` elements: large ones by rows, small ones together.

    A family lists the indices of equally shaped leaves, such as a parameter and its optimizer moments. The same box of
    each of them goes into the same message.
    """
    messages: list[list[Box]] = []
    room = 0  # the elements that still fit into the last message
    for family in families:
        shape = shapes[family[0]]
        size = len(family) * math.prod(shape)
        if size > LARGEST_MESSAGE:
            most = max(LARGEST_MESSAGE // len(family), 1)
            messages += [[Box(i, *box) for i in family] for box in _split_by_rows(shape, most)]
            room = 0
        elif size:
            if size > room:
                messages.append([])
                room = LARGEST_MESSAGE
            messages[-1] += [Box(i, (0,) * len(shape), shape) for i in family]
            room -= size
    return messages


def _split_by_rows(shape: Shape, most: int) -> Iterator[tuple[Shape, Shape]]:
    """Yield starts and shapes of boxes of at most `most` elements that cover a leaf. They have at most two shapes.

    >>> list(_split_by_rows((5, 2), 6))
    [((0, 0), (3, 2)), ((3, 0), (2, 2))]
    """
    row = math.prod(shape[1:])
    if row > most:
        for first in range(shape[0]):
            for start, part in _split_by_rows(shape[1:], most):
                yield (first, *start), (1, *part)
        return
    count = math.ceil(shape[0] / (most // row))
    rows = math.ceil(shape[0] / count)
    for first in range(0, shape[0], rows):
        yield (first, *[0] * len(shape[1:])), (min(rows, shape[0] - first), *shape[1:])


def read_box(leaf: Any, box: Box) -> Any:
    """Slice a box out of a device or host array. Return the array itself if the box covers it."""
    if box.shape == leaf.shape:
        return leaf
    if not isinstance(leaf, jax.Array):
        return leaf[box.slices]
    return reader(leaf, box.start, box.shape, committed_sharding(leaf))


reader = jax.jit(shards.read, static_argnums=(2, 3))  # one program for all boxes of a shape


def compile_slice(leaf: jax.ShapeDtypeStruct, shape: Shape) -> None:
    """Compile the program that reads slices of this shape from a leaf."""
    reader.lower(leaf, (0,) * len(shape), shape, leaf.sharding).compile()


def committed_sharding(leaf: Any) -> Any:
    """Return a leaf's sharding; None if it is uncommitted, so that `jit` may still move it to the others' devices."""
    if isinstance(leaf, jax.Array) and not leaf.committed:
        return None
    return getattr(leaf, "sharding", None)


def write_box(leaf: jax.Array, box: Box, values: np.ndarray) -> jax.Array:
    """Overwrite a slice of a donated array, and return it with the same sharding."""
    return writer(committed_sharding(leaf))(leaf, box.start, np.asarray(values, leaf.dtype))


@functools.lru_cache(256)
def writer(sharding: Any) -> jax.stages.Wrapped:
    """Build the jitted `write(leaf, start, values)`, which overwrites a slice in place."""
    return jax.jit(functools.partial(shards.update, sharding=sharding), donate_argnums=0, out_shardings=sharding)
