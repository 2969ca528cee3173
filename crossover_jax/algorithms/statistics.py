"""Lets a transformation learn the workers' mean of a few statistics one step late, so that no update waits for it.

It leaves them in its state as one vector. Inside the default gossip, they ride in that one's all-reduce.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax._base.leaves import PyTree
from crossover_jax.backends.cpu_forms import concatenate, unpack
from crossover_jax.backends.gpus import add_barrier
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import SCOPE
from crossover_jax.exchange.shards import replicate, with_auto_axes

CLOCK_PERIOD = 4096
MAX_UNSHORTENED = 2**15  # elements


class Statistics(NamedTuple):
    """The workers' mean of some statistics of the previous step, which their transformation has averaged itself."""

    mean: jax.Array  # shape=(size,), dtype=float32
    num_averaged: jax.Array  # shape=(), dtype=float32: the number of workers; 0 before the first mean

    @classmethod
    def zeros(cls, size: int) -> Any:
        return cls(jnp.zeros(size, jnp.float32), jnp.zeros((), jnp.float32))


class PostedStatistics(Statistics):
    """Statistics inside the default gossip. An update leaves the worker's own here, and the gossip averages them."""

    __slots__ = ()


def is_statistics(node: Any) -> bool:
    return isinstance(node, Statistics)


def read_clock(statistics: Statistics) -> jax.Array:
    """Return a count of steps from the first number, to which each update adds one modulo `CLOCK_PERIOD`.

    It seeds projections, for which the optimizer's own count would not do: a loop may set back one worker's.
    """
    return jnp.round(statistics.mean[0]).astype(jnp.int32)


def to_vector(tree: PyTree, size: int | None = None) -> jax.Array:
    """Concatenate small arrays, padded to `size`: a state has room also for leaves that turn out to be frozen."""
    pieces = [x.reshape(-1).astype(jnp.float32) for x in replicate(jax.tree.leaves(tree)) if x.size]
    vector = concatenate(pieces) if pieces else jnp.zeros(0, jnp.float32)
    return vector if size is None else jnp.pad(vector, (0, size - len(vector)))


def from_vector(vector: jax.Array, like: PyTree) -> PyTree:
    """Undo `to_vector`."""
    leaves, treedef = jax.tree.flatten(like)
    return treedef.unflatten(replicate(unpack(vector, [x.shape for x in leaves])))


def to_rows(stacks: Stacks, results: Sequence[jax.Array]) -> jax.Array:
    """Join equally long results of `stacks.map` into one array, with a row for each leaf in the order of the groups."""
    return to_vector(results).reshape(sum(map(len, stacks.groups)), -1)


def from_rows(stacks: Stacks, rows: jax.Array) -> list[jax.Array]:
    """Cut an array with a row for each leaf into arguments for `stacks.map`."""
    shapes = [(len(group),) * (len(group) > 1) + rows.shape[1:] for group in stacks.groups]
    return replicate(unpack(rows.reshape(-1), shapes))


def shorten(reduce: Callable[..., jax.Array], x: jax.Array, size: int) -> jax.Array:
    """Reduce a large array along its longer side, if that leaves at least `size` numbers, and flatten it.

    Reductions along the same axes share one pass over memory. Under any sharding, devices combine partial results.
    The shorter side is kept because the gradient of an embedding may lie in a few of its many rows.
    """
    start = max((axis for axis in range(x.ndim) if math.prod(x.shape[axis:]) >= size), default=0)
    if not start or x.size <= MAX_UNSHORTENED:
        return x.reshape(-1)
    keeps_rows = size <= math.prod(x.shape[:start]) <= math.prod(x.shape[start:])
    return replicate(reduce(x, axis=tuple(range(start, x.ndim) if keeps_rows else range(start)))).reshape(-1)


@partial(jax.jit, static_argnames="size", inline=True)  # traced once for each shape
@jax.named_scope(SCOPE)
def project(x: jax.Array, size: int, seed: jax.Array | int = 0) -> jax.Array:
    """Sum an array into `size` buckets with random signs, which preserves inner products in expectation.

    The result has one more number, the array's squared norm.

    >>> p = project(jnp.ones((100, 400)), 256)
    >>> round(((p[:-1] ** 2).sum() / p[-1]).item())
    1
    """

    def fold(x: jax.Array, seed: jax.Array) -> jax.Array:
        x, square = (x.real + x.imag, jnp.abs(x) ** 2) if jnp.iscomplexobj(x) else (x, x**2)
        signed = shorten(jnp.sum, jnp.where(hash_positions(x.shape, seed) >> 31 == 0, x, -x), size)
        buckets = jnp.pad(signed, (0, -len(signed) % size)).reshape(math.ceil(len(signed) / size), size)
        return jnp.append(replicate(buckets.sum(0)), shorten(jnp.sum, square, size).sum())

    x = jnp.asarray(x, jnp.complex64 if jnp.iscomplexobj(x) else jnp.float32)
    return with_auto_axes(fold, x, jnp.asarray(seed).astype(jnp.uint32))


def project_all(leaves: Sequence[jax.Array], size: int, seed: jax.Array | int = 0) -> jax.Array:
    """Return the result of `project` for each leaf, as rows in the order of the groups of `Stacks(leaves)`."""
    stacks = Stacks(leaves)
    return to_rows(stacks, stacks.map(lambda x: project(x, size, seed), stacks.stack(leaves)))


def add_projections(rows: jax.Array) -> jax.Array:
    """Join the leaves' projections into one of the whole tree, with new signs so that similar leaves do not cancel."""
    return jnp.where(hash_positions(rows.shape, 1) >> 31 == 0, rows, -rows).sum(0)


def hash_positions(shape: tuple[int, ...], seed: jax.Array | int = 0) -> jax.Array:
    """Return a random word for each element: a product of one for each axis, which XLA does not keep in memory."""
    bits = jnp.full(shape, 0x9E3779B1, jnp.uint32)
    for axis, length in enumerate(shape):
        start = (jnp.asarray(seed, jnp.uint32) * 16 + axis + 1) * jnp.uint32(0x9E3779B1)
        words = start + lax.iota(jnp.uint32, length)
        for factor in 0x85EBCA6B, 0xC2B2AE35:
            words = (words ^ (words >> 16)) * jnp.uint32(factor)
        bits *= lax.broadcast_in_dim(add_barrier((words ^ (words >> 16)) | 1), shape, [axis])
    return bits
