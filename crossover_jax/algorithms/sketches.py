"""Computes sketches, small random projections of gradients, to compare successive gradients without storing them."""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

SKETCH_SIZE = 4096  # the most values in the sketch of a leaf
MAX_LENGTH = 64  # the longest axis of a sketch, which bounds the FLOPs per element of the leaf


def sketch_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of a leaf's sketch: its longest axes are shortened until it has at most `SKETCH_SIZE` values.

    >>> sketch_shape((3, 3, 256, 512)), sketch_shape((10,))
    ((3, 3, 21, 21), (10,))
    """
    limit = MAX_LENGTH
    while math.prod(min(length, limit) for length in shape) > SKETCH_SIZE:
        limit -= 1
    return tuple(min(length, limit) for length in shape)


def sketch_leaf(leaf: jax.Array) -> jax.Array:
    """Compress an array by a fixed random projection that preserves inner products in expectation.

    Each axis is shortened by a matmul, so under any sharding, devices only add their partial sums. A strided sample
    would make them exchange shards, and would miss the few rows of an embedding that have a gradient.
    """
    dtype = jnp.complex64 if jnp.iscomplexobj(leaf) else jnp.float32
    sketch, shape = jnp.asarray(leaf, dtype), sketch_shape(jnp.shape(leaf))
    if not sketch.size:
        return jnp.zeros(shape, dtype)
    for axis in np.argsort(sketch.shape, kind="stable")[::-1].tolist():  # longest first: it shrinks the most
        sketch = _fold_axis(sketch, axis, shape[axis])
    return sketch


def _fold_axis(x: jax.Array, axis: int, num_buckets: int) -> jax.Array:
    """Shorten an axis by summing its entries into `num_buckets` buckets with fixed random signs."""
    length = x.shape[axis]
    is_positive = np.random.default_rng([axis, length]).random((length, 1)) < 0.5
    buckets = jax.nn.one_hot(jnp.arange(length) % num_buckets, num_buckets, dtype=x.dtype)
    folding = jnp.where(is_positive, buckets, -buckets)
    spec, result_spec = jax.typeof(x).sharding.spec, None
    if any(spec):  # with Explicit axes, `x` would be gathered unless both factors are sharded alike
        folding = jax.sharding.reshard(folding, P(spec[axis]))
        result_spec = P(*spec[:axis], *spec[axis + 1 :], None)
    return jnp.moveaxis(jnp.tensordot(x, folding, ([axis], [0]), out_sharding=result_spec), -1, axis)
