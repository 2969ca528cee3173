"""Reads and updates a box, a rectangular slice with a traced start, of a sharded leaf inside `jit`.

XLA would gather the whole leaf to slice a sharded dimension: 72 GiB on each GPU for a layer stack of Llama 70B. Here
each device slices a *window* from its own shard: a slice of static shape, no larger than the box, that contains the
overlap of shard and box.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

Start = Sequence[Any]  # an integer for each dimension; they may be traced
Axes = dict[int, tuple[str, ...]]  # the mesh axes of each sharded dimension


def read(leaf: jax.Array, start: Start, shape: tuple[int, ...], sharding: Any) -> jax.Array:
    """Return a dynamic slice of a sharded leaf, replicated on all devices, without gathering the leaf."""
    if not isinstance(sharding, NamedSharding):
        return lax.dynamic_slice(leaf, start, shape)
    axes = _axes(sharding)

    def on_device(shard: jax.Array, start: Start) -> jax.Array:
        _, window, offsets = _slice_overlap(shard, start, shape, axes)
        return _psum_windows(window, lambda x: _place_in_zeros(x, offsets, shape), sum(axes.values(), ()))

    return _on_shards(on_device, sharding, P(), leaf, tuple(start))


def update(
    leaf: jax.Array,
    start: Start,
    values: jax.Array,
    sharding: Any,
    combine: Callable[[jax.Array, jax.Array], jax.Array] = lambda old, new: new,
) -> jax.Array:
    """Replace a dynamic slice of a sharded leaf by the elementwise `combine(slice, values)`.

    `values` are replicated on all devices, but the leaf is never gathered.
    """
    if not isinstance(sharding, NamedSharding):
        return lax.dynamic_update_slice(leaf, combine(lax.dynamic_slice(leaf, start, values.shape), values), start)

    def on_device(shard: jax.Array, start: Start, values: jax.Array) -> jax.Array:
        corner, window, offsets = _slice_overlap(shard, start, values.shape, _axes(sharding))
        inverse = {dimension: -offset for dimension, offset in offsets.items()}
        new, is_inside = (_place_in_zeros(x, inverse, window.shape) for x in (values, jnp.ones(values.shape, bool)))
        return lax.dynamic_update_slice(shard, lax.select(is_inside, combine(window, new), window), corner)

    return _on_shards(on_device, sharding, sharding.spec, leaf, tuple(start), values)


def _axes(sharding: NamedSharding) -> Axes:
    """Return the mesh axes over which each sharded dimension is split."""
    sizes = sharding.mesh.shape
    named = [tuple(name for name in jax.tree.leaves(entry) if sizes[name] > 1) for entry in sharding.spec]
    return {dimension: names for dimension, names in enumerate(named) if names}


def _on_shards(function: Callable, sharding: NamedSharding, out_spec: P, leaf: jax.Array, *whole: Any) -> jax.Array:
    """Run `function` under `shard_map`, on a leaf's shards and replicated further arguments."""
    mesh = sharding.mesh
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):  # the caller may have set another one
        if mesh.explicit_axes:
            whole = jax.sharding.reshard(whole, P())
        in_specs = (sharding.spec, *[P()] * len(whole))
        return jax.shard_map(function, mesh=mesh, in_specs=in_specs, out_specs=out_spec, check_vma=False)(leaf, *whole)


def _slice_overlap(
    shard: jax.Array, start: Start, shape: tuple[int, ...], axes: Axes
) -> tuple[Start, jax.Array, dict[int, jax.Array]]:
    """Slice the window of this device's shard that covers its overlap with a box.

    Returns the window's start in the shard, the window, and its start in the box by sharded dimension.
    """
    lengths = tuple(map(min, shape, shard.shape))
    corner = [jnp.asarray(first, jnp.int32) for first in start]
    offsets = {}
    for dimension, names in axes.items():
        size = shard.shape[dimension]
        first = corner[dimension] - lax.axis_index(names) * size
        corner[dimension] = jnp.clip(first, 0, size - lengths[dimension])
        offsets[dimension] = corner[dimension] - first
    return corner, lax.dynamic_slice(shard, corner, lengths), offsets


def _place_in_zeros(x: jax.Array, places: dict[int, jax.Array], shape: tuple[int, ...]) -> jax.Array:
    """Place `x` at these offsets in zeros of `shape`, and cut off what sticks out. Slices are faster than a gather."""
    for dimension, offset in places.items():
        length = shape[dimension]
        padded = jnp.pad(x, [(length, length) if d == dimension else (0, 0) for d in range(x.ndim)])
        x = lax.dynamic_slice_in_dim(padded, jnp.maximum(length - offset, 0), length, dimension)
    return x


def _psum_windows(window: jax.Array, into_box: Callable[[jax.Array], jax.Array], names: tuple[str, ...]) -> jax.Array:
    """Assemble a slice by summing all devices' zero-padded windows.

    Floats are summed as integer bit patterns, because float addition would lose −0 and subnormal numbers.
    """
    assemble = functools.partial(_psum_windows, into_box=into_box, names=names)
    if jnp.issubdtype(window.dtype, jnp.complexfloating):
        return lax.complex(assemble(window.real), assemble(window.imag))
    if jnp.issubdtype(window.dtype, jnp.floating):
        bits = lax.bitcast_convert_type(window, jnp.dtype(f"uint{jnp.finfo(window.dtype).bits}"))
        return lax.bitcast_convert_type(assemble(bits), window.dtype)
    wide = window.astype(jnp.int32) if window.dtype.itemsize < 4 else window  # NCCL adds no integers of 16 bits
    return lax.psum(into_box(wide), names).astype(window.dtype)
