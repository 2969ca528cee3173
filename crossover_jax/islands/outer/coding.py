"""Quantizes a part, the slice of the model that one island averages, into one message.

A bucket is a group of small leaves, or one large leaf. A large leaf is split into windows, equal chunks that are
encoded separately so that a host can average them within its CPU cache.
"""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax.exchange.changes import Codec, Rows


class PartCodec:
    """Quantizes the vectors of one part into a message of bytes, and back.

    For each bucket, `codecs` has the codec of one window, and `num_windows` the number of windows in a part. The
    argument `row` is the part's index in its segment.
    """

    def __init__(self, codecs: Sequence[Codec], num_windows: Sequence[int]):
        self.codecs = codecs
        self._num_windows = num_windows
        self._sizes = []
        self.vectors: list[jax.ShapeDtypeStruct] = []  # of a part: one for each bucket
        for codec, count in zip(codecs, num_windows, strict=True):
            (window,) = codec.row
            self.vectors.append(window.update(shape=(count * window.size,)))
            self._sizes.append(count * jax.eval_shape(codec.encode, codec.row, 0).size)
        self.message_bytes: int = sum(self._sizes)

    def encode(self, vectors: Rows, row: Any) -> jax.Array:
        buckets = zip(self.codecs, vectors, self._num_windows, strict=True)
        return join_buckets(
            [_vmap_over_windows(codec.encode, [x.reshape(count, -1)], row) for codec, x, count in buckets]
        )

    def decode(self, message: jax.Array, row: Any) -> Rows:
        buckets = zip(self.codecs, self.split(message), strict=True)
        return [_vmap_over_windows(codec.decode, windows, row)[0].reshape(-1) for codec, windows in buckets]

    def largest(self, message: jax.Array, row: Any) -> jax.Array:
        """Bound the magnitudes in an encoded message. The bound is infinite if a value is not finite."""
        buckets = zip(self.codecs, self.split(message), strict=True)
        return functools.reduce(jnp.maximum, [_vmap_over_windows(codec.largest, x, row).max() for codec, x in buckets])

    def split(self, messages: jax.Array) -> list[jax.Array]:
        """Split messages into an array `[..., windows, bytes]` for each bucket of leaves."""
        pieces = jnp.split(messages, list(itertools.accumulate(self._sizes[:-1])), axis=-1)
        return [x.reshape(*x.shape[:-1], count, -1) for x, count in zip(pieces, self._num_windows, strict=True)]


def join_buckets(buckets: Sequence[jax.Array]) -> jax.Array:
    """Concatenate the buckets' encoded windows into one message, as the inverse of `PartCodec.split`."""
    return jnp.concatenate([windows.reshape(-1) for windows in buckets])


def _vmap_over_windows(function: Callable, windows: Any, row: Any) -> Any:
    return jax.vmap(function, in_axes=(0, None))(windows, row)
