"""Reads and writes windows, the equal chunks of a leaf, inside `shard_map`. Plain slicing would gather the leaf."""

import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax.exchange.segments import Segments

Axes = tuple[tuple[str, ...], ...]  # for each dimension of a leaf, the mesh axes that shard it


class Windows(NamedTuple):
    """A leaf's split into `count` flat chunks of equal size, padded with zeros and independent of its sharding.

    >>> windows, leaf = Windows((5,), count=3, has_rows=False), jnp.arange(1.0, 6.0)
    >>> [windows.read(leaf, ((),), jnp.int32(number)).tolist() for number in range(3)]
    [[1.0, 2.0], [3.0, 4.0], [0.0, 5.0]]
    """

    shape: tuple[int, ...]
    count: int
    has_rows: bool  # whether chunks consist of whole rows along the last axis; otherwise the leaf is flattened

    @property
    def size(self) -> int:
        """The number of values in each of the leaf's chunks."""
        return -(-math.prod(self._leading_shape) // self.count) * self._row_length

    def read(self, shard: jax.Array, axes: Axes, number: jax.Array) -> jax.Array:
        """Read chunk `number` of the leaf from this device's shard, with zeros for what other devices hold."""
        if not shard.size:
            return shard.reshape(0)
        if not any(axes):
            _, is_inside, rows = self._slice(shard, number)
            return jnp.where(is_inside, rows, 0).reshape(-1)
        values = shard.at[self._index(shard, axes, number)].get(mode="fill", fill_value=0)
        if self.has_rows and axes[-1]:
            whole = jnp.zeros((len(values), self._row_length), values.dtype)
            values = lax.dynamic_update_slice_in_dim(whole, values, _shard_start(axes[-1], shard.shape[-1]), axis=1)
        return values.reshape(-1)

    def write(self, shard: jax.Array, axes: Axes, number: jax.Array, keep: jax.Array, offset: jax.Array) -> jax.Array:
        """Return the shard with its values of chunk `number` set to `keep` × themselves + `offset`."""
        if not shard.size:
            return shard
        if not any(axes):
            start, is_inside, old = self._slice(shard, number)
            new = jnp.where(is_inside, _scale_and_add(old, keep.reshape(old.shape), offset.reshape(old.shape)), old)
            return lax.dynamic_update_slice_in_dim(shard.reshape(-1, self._row_length), new, start, 0).reshape(
                shard.shape
            )

        def own_columns(window: jax.Array) -> jax.Array:
            if not self.has_rows:
                return window
            rows = window.reshape(-1, self._row_length)
            return lax.dynamic_slice_in_dim(rows, _shard_start(axes[-1], shard.shape[-1]), shard.shape[-1], axis=1)

        selection = shard.at[self._index(shard, axes, number)]
        old = selection.get(mode="fill", fill_value=0)
        return selection.set(_scale_and_add(old, own_columns(keep), own_columns(offset)), mode="drop")

    @property
    def _leading_shape(self) -> tuple[int, ...]:
        """The dimensions along which the leaf is cut into chunks."""
        return self.shape[:-1] if self.has_rows else self.shape

    @property
    def _row_length(self) -> int:
        return self.shape[-1] if self.has_rows else 1

    def _rows(self, number: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return the first row of the slice that holds chunk `number`, and a mask of the chunk's rows in it."""
        return Segments(self.count, axis="").window(math.prod(self._leading_shape), number)

    def _slice(self, leaf: jax.Array, number: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Slice a chunk out of an unsharded leaf. Return its start, a mask of the chunk's rows, and the slice."""
        start, is_inside = self._rows(number)
        return (
            start,
            is_inside[:, None],
            lax.dynamic_slice_in_dim(leaf.reshape(-1, self._row_length), start, len(is_inside)),
        )

    def _index(self, shard: jax.Array, axes: Axes, number: jax.Array) -> tuple[jax.Array, ...]:
        """Return the indices of a chunk's rows in this device's shard; out of bounds for rows that it lacks."""
        start, is_inside = self._rows(number)
        indices = jnp.unravel_index(start + jnp.arange(len(is_inside), dtype=jnp.int32), self._leading_shape)
        indices = [x - _shard_start(names, size) for x, names, size in zip(indices, axes, shard.shape, strict=False)]
        is_held = [(x >= 0) & (x < size) for x, size in zip(indices, shard.shape, strict=False)]
        is_held = functools.reduce(jnp.logical_and, is_held, is_inside)
        return tuple(jnp.where(is_held, x, size) for x, size in zip(indices, shard.shape, strict=False))


def _scale_and_add(old: jax.Array, keep: jax.Array, offset: jax.Array) -> jax.Array:
    """Return `keep` × `old` + `offset`. Where `keep` is 0, a NaN in `old` does not spread."""
    return jnp.where(keep == 0, offset, keep * old.astype(offset.dtype) + offset).astype(old.dtype)


def _shard_start(axes: tuple[str, ...], size: int) -> jax.Array | int:
    """Return where this device's shard begins along a dimension that is sharded over `axes`."""
    return lax.axis_index(axes) * size if axes else 0
