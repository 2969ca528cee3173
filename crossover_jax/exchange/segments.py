"""Cuts every leaf into equal slices, so that a traced index chooses a segment of a tree without a conditional."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jaxtyping import Array

from crossover_jax._base.leaves import PyTree, broadcast_specs
from crossover_jax.exchange.shards import map_shards

# A leaf is cut between rows if each segment gets at least this many, so that padding wastes little. Unlike flattening,
# this needs no change of layout, and no index beyond 32 bits.
LEAST_ROWS = 64


class Segments(NamedTuple):
    """Reads and writes a segment of a tree in place. Each device cuts its own shard of a leaf.

    A segment is a tree with the same names, ranks and specs as the whole tree. All slices of a leaf are equally long. A
    slice that would pass the leaf's end is moved back, and the entries of earlier segments in it read as zero. A
    negative `number` selects an empty segment.

    >>> segments, x = Segments(3, "worker"), jnp.arange(1, 6)
    >>> [segments.read(x, number).tolist() for number in range(3)]
    [[1, 2], [3, 4], [0, 5]]
    >>> segments.write(x, 2, jnp.array([-1, -1])).tolist()
    [1, 2, 3, 4, -1]
    """

    num_segments: int
    axis: str  # of the workers
    specs: PyTree = None

    def read(self, tree: PyTree, number: Any) -> PyTree:
        """Return segment `number` of a tree: an equal slice of every leaf."""
        return self._map_shards(self._read_leaf, number, tree)

    def write(self, tree: PyTree, number: Any, segment: PyTree) -> PyTree:
        """Return the tree with its segment `number` replaced by `segment`."""
        return self._map_shards(self._write_leaf, number, tree, segment)

    def has_rows(self, shape: tuple[int, ...]) -> bool:
        """Return whether a leaf is cut into whole rows along its last axis, and not as one vector."""
        return math.prod(shape[:-1]) >= LEAST_ROWS * self.num_segments

    def window(self, size: int, number: Array) -> tuple[Array, Array]:
        """Return the start of a segment's slice of an axis, and a mask of the slice's entries that belong to it."""
        length = -(-size // self.num_segments)
        start = jnp.clip(number * length, 0, size - length)
        return start, (number >= 0) & (start + jnp.arange(length, dtype=jnp.int32) >= number * length)

    def _map_shards(self, function: Callable[..., Array], number: Any, *trees: PyTree) -> PyTree:
        """Apply `function(*shards, number)` to each device's shards of the trees' leaves."""
        specs, lists = broadcast_specs(self.specs, trees[0]), [jax.tree.leaves(tree) for tree in trees]
        leaves = map_shards(function, lists, specs, self.axis, jnp.asarray(number, jnp.int32))
        return jax.tree.structure(trees[0]).unflatten(leaves)

    def _read_leaf(self, leaf: Array, number: Array) -> Array:
        """Slice one segment out of a leaf, padded with zeros."""
        if not leaf.size:
            return leaf
        rows, start, is_inside = self._locate_segment(leaf, number)
        values = jnp.where(is_inside, lax.dynamic_slice_in_dim(rows, start, len(is_inside)), 0)
        return values.reshape((1,) * (leaf.ndim - 1) + (-1,) if leaf.ndim else ())

    def _write_leaf(self, leaf: Array, segment: Array, number: Array) -> Array:
        """Overwrite one segment of a leaf."""
        if not leaf.size:
            return leaf
        rows, start, is_inside = self._locate_segment(leaf, number)
        old = lax.dynamic_slice_in_dim(rows, start, len(is_inside))
        new = jnp.where(is_inside, segment.reshape(old.shape).astype(leaf.dtype), old)
        return lax.dynamic_update_slice_in_dim(rows, new, start, 0).reshape(leaf.shape)

    def _locate_segment(self, leaf: Array, number: Array) -> tuple[Array, Array, Array]:
        """Reshape a leaf to rows or a vector, and return it with the start and the mask of a segment's slice."""
        has_rows = self.has_rows(leaf.shape)
        rows = leaf.reshape(-1, leaf.shape[-1]) if has_rows else leaf.reshape(-1)
        start, is_inside = self.window(len(rows), number)
        return rows, start, is_inside[:, None] if has_rows else is_inside
