"""A segment of one leaf that lies on any mesh. Left to itself, the compiler would gather the whole leaf to cut it."""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.exchange.segments import Segments


class _Places(NamedTuple):
    """Where the rows or values of a segment lie in this device's shard."""

    index: tuple[jax.Array, ...]  # along the leading axes; past their ends for what it does not hold
    axes: list[tuple[str, ...]]  # of the mesh, over which each axis of the leaf is cut


def read(segments: Segments, leaf: jax.Array, sharding: NamedSharding | None, number: jax.Array) -> jax.Array:
    """As `Segments.read` on one device, and whole on all devices."""
    if sharding is None or sharding.is_fully_replicated or not leaf.size:
        return segments.read(leaf, number)

    def on_device(shard: jax.Array, number: jax.Array) -> jax.Array:
        index, axes = _places(segments, leaf.shape, shard.shape, sharding.spec, number)
        values = lax.psum(shard.at[index].get(mode="fill", fill_value=0), sum(axes[: len(index)], ()))
        if len(index) < leaf.ndim and axes[-1]:
            values = lax.all_gather(values, axes[-1], axis=1, tiled=True)
        return values.reshape((1,) * (leaf.ndim - 1) + (-1,))

    return _shard_map(on_device, sharding, in_specs=(sharding.spec, P()), out_specs=P())(leaf, number)


def write(
    segments: Segments,
    leaf: jax.Array,
    sharding: NamedSharding | None,
    number: jax.Array,
    keep: jax.Array,
    offset: jax.Array,
) -> jax.Array:
    """The leaf with `keep` × its segment + `offset` in the place of that. Nothing moves between devices."""
    if sharding is None or sharding.is_fully_replicated or not leaf.size:
        return segments.write(leaf, number, _mixed(segments.read(leaf, number), keep, offset))

    def on_device(shard: jax.Array, number: jax.Array, keep: jax.Array, offset: jax.Array) -> jax.Array:
        index, axes = _places(segments, leaf.shape, shard.shape, sharding.spec, number)
        old = shard.at[index].get(mode="fill", fill_value=0)

        def own(whole: jax.Array) -> jax.Array:
            if len(index) == leaf.ndim:
                return whole.reshape(-1)
            rows = whole.reshape(len(old), leaf.shape[-1])
            return lax.dynamic_slice_in_dim(rows, _offset(axes[-1], shard.shape[-1]), shard.shape[-1], axis=1)

        return shard.at[index].set(_mixed(old, own(keep), own(offset)), mode="drop")

    in_specs = (sharding.spec, P(), P(), P())
    return _shard_map(on_device, sharding, in_specs=in_specs, out_specs=sharding.spec)(leaf, number, keep, offset)


def _mixed(old: jax.Array, keep: jax.Array, offset: jax.Array) -> jax.Array:
    """What is not kept may be NaN."""
    return jnp.where(keep == 0, offset, keep * old.astype(offset.dtype) + offset).astype(old.dtype)


def _shard_map(function: Any, sharding: NamedSharding, **specs: Any) -> Any:
    return jax.shard_map(function, mesh=sharding.mesh, check_vma=False, **specs)


def _places(
    segments: Segments, shape: tuple[int, ...], shard_shape: tuple[int, ...], spec: P, number: jax.Array
) -> _Places:
    axes = [tuple(jax.tree.leaves(names)) for names in (*spec, *[None] * (len(shape) - len(spec)))]
    leading = shape[:-1] if segments.has_rows(shape) else shape
    start, is_inside = segments.window(math.prod(leading), number)
    places = jnp.unravel_index(start + jnp.arange(len(is_inside), dtype=jnp.int32), leading)
    places = [x - _offset(names, size) for x, names, size in zip(places, axes, shard_shape, strict=False)]
    is_held = [(x >= 0) & (x < size) for x, size in zip(places, shard_shape, strict=False)]
    is_held = functools.reduce(jnp.logical_and, is_held, is_inside)
    return _Places(tuple(jnp.where(is_held, x, size) for x, size in zip(places, shard_shape, strict=False)), axes)


def _offset(axes: tuple[str, ...], size: int) -> jax.Array | int:
    return lax.axis_index(axes) * size if axes else 0
