"""Computes a state's checksums on the devices that hold it, and checks that its values are finite.

orbax and tensorstore compare what they read with what they wrote. These checksums cover more: from the device before
the save to the device after the restore. They also detect corruption in host memory or in a copy.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._base.host import on_host
from crossover_jax._base.leafwise import map_and_stack
from crossover_jax._base.leaves import travels

PyTree = Any
Summary = tuple[jax.Array, jax.Array, jax.Array]  # two checksums, and whether all values are finite
SEEDS = (1, 0x7F4A7C15)


def inspect(state: PyTree) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Compute a state's checksums, and find out which of its leaves are finite.

    Returns checksums of leaves `[leaves, 2]` and of workers `[workers, 2]`, and flags `[leaves, workers]`.
    """
    return _totals(map_and_stack(_checksum_where_stored, jax.tree.leaves(state)))


def _checksum_where_stored(leaf: Any) -> jax.Array:
    """Checksum a numpy leaf on the CPU, since it may not fit on an accelerator, and any other leaf on its devices."""
    return jnp.asarray(on_host(_leaf_summary)(leaf)) if isinstance(leaf, np.ndarray) else _leaf_summary(leaf)


def checksums_of_workers(part: np.ndarray, first_worker: int) -> np.ndarray:
    """Return what a leaf's values for some consecutive workers add to those workers' checksums, `[workers, 2]`."""
    with jax.transfer_guard("allow"):
        return np.asarray(on_host(_leaf_summary)(part, np.uint32(first_worker)))[:, :2]


def per_worker_checksums(leaves: Sequence[jax.Array]) -> jax.Array:
    """Return checksums `[leaves, workers, 2]` that are the same for workers with the same bits."""
    return map_and_stack(_checksum_each_worker, leaves)


@jax.jit
def _checksum_each_worker(x: jax.Array) -> jax.Array:
    """Checksum each worker's part of a leaf, independently of the worker's index."""
    return jax.vmap(lambda own: _leaf_summary(own[None])[0, :2])(x)


@jax.jit
def _totals(summaries: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Sum the checksums by leaf and by worker, and split off the flags of finiteness."""
    sums = summaries[..., :2]
    return sums.sum(1, dtype=jnp.uint32), sums.sum(0, dtype=jnp.uint32), summaries[..., 2].astype(bool)


@jax.jit
def _leaf_summary(x: jax.Array, first_worker: jax.Array | None = None) -> jax.Array:
    """Return two checksums of each worker's part of a leaf, and whether all its values are finite.

    A checksum is the sum modulo 2**32 of every word mixed with its position.

    Integer sums do not depend on their order, so the checksum does not depend on the sharding. The mixing is one to one
    in the word: it detects every change of a single word, and misses other changes with probability 2**-64.
    """
    words = _to_words(x)
    position, stride = jnp.zeros(words.shape, jnp.uint32), 1
    for d in reversed(range(words.ndim)):
        position += lax.broadcasted_iota(jnp.uint32, words.shape, d) * np.uint32(stride % 2**32)
        if d == 0 and first_worker is not None:
            position += first_worker * np.uint32(stride % 2**32)
        stride *= words.shape[d]
    first, second = (_hash_words(words, position, seed) for seed in SEEDS)
    is_finite = jnp.ones_like(words, bool)
    if travels(x):
        is_finite &= jnp.expand_dims(jnp.isfinite(x), range(x.ndim, words.ndim))
    # One reduction for all three. For separate ones, XLA:CPU first writes their operands to memory: twice the state.
    empty = (np.uint32(0), np.uint32(0), np.True_)
    summary = lax.reduce((first, second, is_finite), empty, _merge_summaries, range(1, words.ndim))
    return jnp.stack(summary, -1, dtype=jnp.uint32)


def _merge_summaries(left: Summary, right: Summary) -> Summary:
    return left[0] + right[0], left[1] + right[1], left[2] & right[2]


def piece_checksums(piece: np.ndarray, origin: Sequence[int], leaf_shape: Sequence[int]) -> np.ndarray:
    """Compute one chunk's contribution to its leaf's two checksums. `origin` is the chunk's start index."""
    words = np.ascontiguousarray(piece).view(f"u{min(piece.itemsize, 4)}").reshape(*piece.shape, -1)
    stride = words.shape[-1]
    position = np.arange(stride, dtype=np.uint32)
    for d in reversed(range(piece.ndim)):
        indices = np.arange(origin[d], origin[d] + piece.shape[d]).astype(np.uint32)
        position = np.add.outer(indices * np.uint32(stride % 2**32), position)
        stride *= leaf_shape[d]
    return np.array([_hash_words(words, position, seed).sum(dtype=np.uint32) for seed in SEEDS])


def _hash_words(words: Any, place: Any, seed: int) -> Any:
    """Hash each word together with its position. It takes arrays of JAX and of numpy."""
    mixed = words ^ (place * np.uint32(0x9E3779B1) + np.uint32(seed))
    for factor in (0x85EBCA6B, 0xC2B2AE35):  # the finaliser of MurmurHash3
        mixed ^= mixed >> np.uint32(16)
        mixed *= np.uint32(factor)
    return mixed ^ (mixed >> np.uint32(15))


def _to_words(x: jax.Array) -> jax.Array:
    """Return an array's bits as uint32: one word per element, or for 64-bit dtypes two on a new last axis."""
    if jnp.iscomplexobj(x):
        return _to_words(jnp.stack([x.real, x.imag], -1))
    if x.dtype == bool:
        return x.astype(jnp.uint32)
    unsigned = {1: jnp.uint8, 2: jnp.uint16, 4: jnp.uint32, 8: jnp.uint32}[x.dtype.itemsize]
    return lax.bitcast_convert_type(x, unsigned).astype(jnp.uint32)
