"""Operations on all leaves at once, in the forms that XLA:CPU compiles and runs quickly.

XLA:CPU compiles equal kernels once, so a thousand leaves of a few shapes are cheap. But it takes minutes for a kernel
with hundreds of operands, or for a thousand kernels that differ in an offset. Other platforms get the plain forms.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._jaxpr.by_platform import Form, by_platform

LARGEST_INDEX = np.iinfo(np.int32).max  # the largest array index without `jax_enable_x64`

# XLA:CPU fuses a concatenation of up to this many operands, and then searches for the operand of each element. With
# more operands it copies whole blocks of memory.
MAX_FUSED_OPERANDS = 8
NUM_GROUPS = 12  # the branching factor of a tree of concatenations


def concatenate(vectors: Sequence[jax.Array]) -> jax.Array:
    """Concatenate vectors as `jnp.concatenate` does, in a form that XLA:CPU compiles quickly.

    >>> concatenate([jnp.zeros(1), jnp.ones(2)]).tolist()
    [0.0, 1.0, 1.0]
    """
    (vector,) = by_platform(*vectors, default=_concatenate, cpu=_concatenate_on_cpu)
    return vector


def _concatenate(*vectors: jax.Array) -> list[jax.Array]:
    return [jnp.concatenate(vectors)]


def _concatenate_on_cpu(*vectors: jax.Array) -> list[jax.Array]:
    """Concatenate vectors, with enough filler operands that XLA:CPU copies them instead of fusing."""
    if len(vectors) == 1:
        return [*vectors]
    fillers = [jnp.zeros_like(vectors[0], shape=1)] * (MAX_FUSED_OPERANDS + 1 - len(vectors))
    return [_concatenate_in_groups([*vectors, *fillers])[: sum(map(len, vectors))]]


def _concatenate_in_groups(vectors: Sequence[jax.Array]) -> jax.Array:
    """Concatenate many vectors as a tree of smaller concatenations."""
    if len(vectors) // NUM_GROUPS > MAX_FUSED_OPERANDS:
        bounds = [len(vectors) * group // NUM_GROUPS for group in range(NUM_GROUPS + 1)]
        vectors = [_concatenate_in_groups(vectors[start:end]) for start, end in itertools.pairwise(bounds)]
    # Without barriers the groups would be merged, and a reduction of the result would become one chain of operations.
    return lax.optimization_barrier(lax.concatenate(lax.optimization_barrier(vectors), 0))


def unpack(vector: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """Cut arrays of these shapes from consecutive parts of a vector, which may be longer.

    >>> [leaf.tolist() for leaf in unpack(jnp.arange(4), [(), (2, 1)])]
    [0, [[1], [2]]]
    """
    return _unpack_by_platform(partial(_unpack, shapes), vector, shapes)


def split(vector: jax.Array, sizes: Sequence[int]) -> list[jax.Array]:
    """Split a vector as `lax.split` does, in a form that XLA:CPU compiles quickly.

    >>> [part.tolist() for part in split(jnp.arange(3), [1, 2])]
    [[0], [1, 2]]
    """
    return _unpack_by_platform(lambda x: list(lax.split(x, sizes)), vector, [(size,) for size in sizes])


def unstack(x: jax.Array) -> list[jax.Array]:
    """Split an array as `jnp.unstack` does, in a form that XLA:CPU compiles quickly."""
    if not x.size:
        return list(x)
    return by_platform(x, default=lambda x: list(jnp.unstack(x)), cpu=partial(_unpack_on_cpu, len(x) * [x.shape[1:]]))


def _unpack_by_platform(default: Form, vector: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """Cut a vector into leaves: by `default`, or on CPUs by shared kernels if there are many leaves."""
    if len(shapes) <= MAX_FUSED_OPERANDS or vector.size >= LARGEST_INDEX:
        return default(vector)
    return by_platform(vector, default=default, cpu=partial(_unpack_on_cpu, shapes))


def _unpack(shapes: Sequence[tuple[int, ...]], vector: jax.Array) -> list[jax.Array]:
    """Cut a vector into arrays of these shapes by static slices."""
    leaves, start = [], 0
    for shape in shapes:
        end = start + math.prod(shape)
        leaves.append(vector[start:end].reshape(shape))
        start = end
    return leaves


def _unpack_on_cpu(shapes: Sequence[tuple[int, ...]], vector: jax.Array) -> list[jax.Array]:
    """Cut the first axis into arrays by dynamic slices, so that those of one shape share a kernel."""
    start = _opaque_zero()
    limit = start + np.uint32(LARGEST_INDEX)
    leaves: list[jax.Array] = []
    for shape in shapes:
        leaf, start = _next_leaf(vector, start, limit, shape)
        leaves.append(leaf)
    return leaves


def _opaque_zero() -> jax.Array:
    """Return a zero that XLA:CPU cannot constant-fold: it sees through a barrier, but not through a loop.

    Leaves of one shape share a kernel if their offsets are known only at run time. If XLA learns to fold this loop,
    only compile time suffers.
    """
    return lax.fori_loop(0, 2, lambda _, x: x >> 1, np.uint32(2))


@partial(jax.jit, static_argnames="shape")
def _next_leaf(
    vector: jax.Array, start: jax.Array, limit: jax.Array, shape: tuple[int, ...]
) -> tuple[jax.Array, jax.Array]:
    """Return the array of this shape at offset `start` of the first axis, and the offset after it."""
    size = math.prod(shape) // math.prod(vector.shape[1:])
    # `rem` never changes the offset. It only stops XLA:CPU from copying the sum into every reader's kernel.
    return lax.dynamic_slice_in_dim(vector, start, size).reshape(shape), lax.rem(start + size, limit)


def add_rows(x: jax.Array) -> jax.Array:
    """Compute `x.sum(0)`, on CPUs by a loop over rows.

    XLA:CPU takes 8 times as long for a plain sum, or for a simulated `pmean`: it adds number by number.
    """

    def add_in_turn(x: jax.Array) -> jax.Array:
        return lax.fori_loop(1, len(x), lambda i, total: total + x[i], x[0])

    return lax.platform_dependent(x, cpu=add_in_turn, default=lambda x: x.sum(0))


def materialize(function: Callable[..., Any], *args: Any) -> Any:
    """Compute `function(*args)` once into memory, where XLA:CPU would fuse it into each reader.

    XLA:CPU removes barriers before it fuses. But it fuses nothing across a conditional, even if that is always taken.

    >>> materialize(jnp.add, jnp.ones(2), jnp.ones(2)).tolist()
    [2.0, 2.0]
    """
    arrays, structure = jax.tree.flatten(args)
    function = jax.jit(function, inline=True)  # traced once
    shapes, result_structure = jax.tree.flatten(jax.eval_shape(function, *args))

    def flat(*arrays: jax.Array) -> list[jax.Array]:
        return jax.tree.leaves(function(*structure.unflatten(arrays)))

    def on_cpu(*arrays: jax.Array) -> list[jax.Array]:
        return lax.cond(_opaque_zero() == 0, flat, lambda *_: list(map(jnp.zeros_like, shapes)), *arrays)

    return result_structure.unflatten(by_platform(*arrays, default=flat, cpu=on_cpu))


def largest_magnitudes(rows: jax.Array) -> jax.Array:
    """Compute `abs(rows).max(1)` of finite values, without a temporary array on CPUs.

    >>> largest_magnitudes(jnp.array([[1.0, -2.0], [0.5, 0.0]])).tolist()
    [2.0, 0.5]
    """
    (largest,) = by_platform(rows, default=lambda rows: [jnp.abs(rows).max(1)], cpu=_largest_magnitudes_on_cpu)
    return largest


def _largest_magnitudes_on_cpu(rows: jax.Array) -> list[jax.Array]:
    # Non-negative floats are ordered like their bits as integers. The operand is passed twice because XLA:CPU needs no
    # temporary array for a reduction of two operands (see `_is_finite_on_cpu`).
    bits = lax.bitcast_convert_type(jnp.abs(rows), jnp.dtype(f"int{8 * rows.dtype.itemsize}"))
    zero = np.zeros((), bits.dtype)
    largest, same = lax.reduce(
        (bits, bits), (zero, zero), lambda a, b: (lax.max(a[0], b[0]), lax.max(a[1], b[1])), (1,)
    )
    return [lax.bitcast_convert_type(lax.max(largest, same), rows.dtype)]


def all_finite(leaves: Sequence[jax.Array]) -> jax.Array:
    """Whether no leaf has a NaN or an infinity.

    >>> all_finite([jnp.ones(2)]).item(), all_finite([jnp.ones(2), jnp.array(jnp.inf)]).item()
    (True, False)
    """
    if not leaves:
        return jnp.bool_(True)
    (is_finite,) = by_platform(*leaves, default=_all_finite, cpu=_all_finite_on_cpu, tpu=_all_finite_on_tpu)
    return is_finite


def _all_finite(*leaves: jax.Array) -> list[jax.Array]:
    # Do not test the maximum, as on TPUs: for a sharded leaf it is an all-reduce, and NCCL's maximum drops NaNs.
    return [jnp.stack([_is_finite(leaf) for leaf in leaves]).all()]


@partial(jax.jit, inline=True)
def _is_finite(leaf: jax.Array) -> jax.Array:
    return jnp.isfinite(leaf).all()


def _all_finite_on_tpu(*leaves: jax.Array) -> list[jax.Array]:
    return [jnp.stack([_has_finite_maximum(leaf) for leaf in leaves]).all()]


@partial(jax.jit, inline=True)
def _has_finite_maximum(leaf: jax.Array) -> jax.Array:
    return jnp.isfinite(jnp.max(jnp.abs(leaf), initial=0))


def _all_finite_on_cpu(*leaves: jax.Array) -> list[jax.Array]:
    return [_concatenate_in_groups([_is_finite_on_cpu(leaf) for leaf in leaves]).all()]


@jax.jit
def _is_finite_on_cpu(leaf: jax.Array) -> jax.Array:
    """Return whether all of a leaf's values are finite, as an array of shape `[1]`."""
    mesh = jax.typeof(leaf).sharding.mesh
    may_be_sharded = any(size > 1 for name, size in mesh.shape.items() if name not in mesh.manual_axes)
    if may_be_sharded or mesh.explicit_axes or jnp.iscomplexobj(leaf):
        return jnp.isfinite(leaf).all()[None]  # XLA:CPU's maximum of a large array may skip a NaN
    # XLA:CPU stores the operand of a plain reduction first. A reduction of two values computes them as it goes.
    values = leaf.reshape(-1)
    largest = jnp.finfo(leaf.dtype).max
    is_below, is_above = lax.reduce(
        (values <= largest, values >= -largest), (True, True), lambda a, b: (a[0] & b[0], a[1] & b[1]), (0,)
    )
    return (is_below & is_above)[None]
