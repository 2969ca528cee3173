"""Lets a transformation learn the workers' mean of a few statistics one step late, so that no update waits for it.

It leaves them in its state as one vector. Inside the default gossip, they ride in that one's all-reduce.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax._base.leaves import PyTree
from crossover_jax.backends.cpu_forms import concatenate, unpack
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import SCOPE
from crossover_jax.exchange.shards import with_auto_axes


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


def to_vector(tree: PyTree, size: int | None = None) -> jax.Array:
    """Concatenate small arrays, padded to `size`: a state has room also for leaves that turn out to be frozen."""
    pieces = [x.reshape(-1).astype(jnp.float32) for x in jax.tree.leaves(tree) if x.size]
    vector = concatenate(pieces) if pieces else jnp.zeros(0, jnp.float32)
    return vector if size is None else jnp.pad(vector, (0, size - len(vector)))


def from_vector(vector: jax.Array, like: PyTree) -> PyTree:
    """Undo `to_vector`."""
    leaves, treedef = jax.tree.flatten(like)
    return treedef.unflatten(unpack(vector, [x.shape for x in leaves]))


def to_rows(stacks: Stacks, results: Sequence[jax.Array]) -> jax.Array:
    """Join equally long results of `stacks.map` into one array, with a row for each leaf in the order of the groups."""
    return to_vector(results).reshape(sum(map(len, stacks.groups)), -1)


def from_rows(stacks: Stacks, rows: jax.Array) -> list[jax.Array]:
    """Cut an array with a row for each leaf into arguments for `stacks.map`."""
    return unpack(rows.reshape(-1), [(len(group),) * (len(group) > 1) + rows.shape[1:] for group in stacks.groups])


@partial(jax.jit, static_argnames="size", inline=True)  # traced once for each shape
@jax.named_scope(SCOPE)
def project(x: jax.Array, size: int, seed: jax.Array | int = 0) -> jax.Array:
    """Sum an array into `size` buckets with random signs, which preserves inner products in expectation.

    That is no matmul, so it shares a pass over memory with other sums. Under any sharding, devices add partial sums.

    >>> round((project(jnp.ones((100, 400)), 256) ** 2).sum().item() / 40_000)
    1
    """

    def fold(x: jax.Array, seed: jax.Array) -> jax.Array:
        bits = jnp.broadcast_to(seed, x.shape)
        for axis in range(x.ndim):
            bits = (bits + lax.broadcasted_iota(jnp.uint32, x.shape, axis)) * jnp.uint32(0x9E3779B1)
            bits ^= bits >> 15
        x = jnp.where(bits * jnp.uint32(0x85EBCA6B) >> 31 == 0, x, -x)
        kept = min((axis for axis in range(x.ndim) if x.shape[axis] >= size), key=x.shape.__getitem__, default=None)
        x = x.reshape(-1) if kept is None else x.sum([axis for axis in range(x.ndim) if axis != kept])
        return jnp.pad(x, (0, -len(x) % size)).reshape(math.ceil(len(x) / size), size).sum(0)

    real = x.real + x.imag if jnp.iscomplexobj(x) else x
    return with_auto_axes(fold, real.astype(jnp.float32), jnp.asarray(seed).astype(jnp.uint32))


def project_together(leaves: Sequence[jax.Array], size: int, seed: jax.Array | int = 0) -> jax.Array:
    """Project all leaves together onto `size` numbers."""
    stacks = Stacks(leaves)
    return to_rows(stacks, stacks.map(lambda x: project(x, size, seed), stacks.stack(leaves))).sum(0)
