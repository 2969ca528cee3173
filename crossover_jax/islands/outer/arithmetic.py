"""The outer step of one row, in the host's memory: encode a change, average changes, apply a mean."""

import functools
import itertools
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.outer_optimizers import apply_mean
from crossover_jax.exchange import changes
from crossover_jax.exchange.changes import Codec, Rows
from crossover_jax.islands.network.stream import bytes_of
from crossover_jax.islands.outer.ledger import Work
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.transfer.hosts import on_host


class Values(NamedTuple):
    """One part of φ and of the outer momentum. They have the same bits on all islands."""

    slow: list[Any]  # φ, as `Arrays`
    optimizer_state: PyTree

    def digest(self) -> int:
        """A checksum: it is to find faults, and members are trusted."""
        return functools.reduce(lambda crc, leaf: zlib.crc32(bytes_of(leaf), crc), jax.tree.leaves(self), 0)


class Encoded(NamedTuple):
    """The change of a row."""

    message: np.ndarray
    error: Arrays  # what it leaves out
    norm: np.ndarray  # of φ − θ
    slow_norm: np.ndarray
    largest: np.ndarray  # magnitude in θ


class Change(NamedTuple):
    """One island's pseudo-gradient of one row."""

    message: np.ndarray
    tick: int
    samples: float
    work: Work  # that it adds to the ledger, times its share
    is_absurd: bool = False  # far larger than the parameters


class Average(NamedTuple):
    message: np.ndarray
    error: Arrays  # what it leaves out of the mean


class Arithmetic:
    """Runs on the CPU: an accelerator would first finish the step that the loop has dispatched."""

    def __init__(self, codec: Codec, settings: Diloco):
        self._codec = codec
        self._error_decay = settings.error_decay
        self._optimizer = optax.sgd(settings.learning_rate, settings.momentum, nesterov=True)
        self._like = Values(codec.row, jax.eval_shape(self._optimizer.init, codec.row))
        self._first_optimizer_state = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), self._like.optimizer_state)
        self.message_bytes = jax.eval_shape(codec.encode, codec.row, 0).size
        self.row_bytes = sum(map(_bytes_in, codec.row))
        self.values_bytes = sum(map(_bytes_in, jax.tree.leaves(self._like)))
        self.has_error = self.message_bytes != self.row_bytes and settings.error_decay > 0
        self.largest: Callable[[np.ndarray, int], np.ndarray] = on_host(jax.jit(self._largest))
        self.apply: Callable[[Values, np.ndarray, int], Values] = on_host(jax.jit(self._apply))
        self._encode_on_host = on_host(jax.jit(self._encode))
        self._average_on_host = on_host(jax.jit(self._average))

    def first_values(self, slow: Arrays) -> Values:
        """Before any outer step. Nothing is copied, because no array of `Values` is ever changed."""
        return Values(slow, self._first_optimizer_state)

    def values_of(self, slow: Arrays, momentum: Arrays) -> Values:
        return jax.tree.structure(self._like).unflatten([*slow, *momentum])

    def values_in(self, body: bytearray) -> Values:
        """From `values_bytes` bytes, in which the leaves follow each other."""
        leaves, tree = jax.tree.flatten(self._like)
        starts = itertools.accumulate(map(_bytes_in, leaves), initial=0)
        return tree.unflatten(np.frombuffer(body, x.dtype, x.size, at) for x, at in zip(leaves, starts, strict=False))

    def encode(self, slow: Arrays, fast: Arrays, scale: float, error: Arrays | None, row: int) -> Encoded:
        """`scale` × (φ − θ), with error feedback."""
        error = error or list(map(np.zeros_like, fast))
        return Encoded(*self._encode_on_host(slow, fast, np.float32(scale), error, row))

    def average(self, messages: Sequence[np.ndarray], shares: Sequence[float], row: int) -> Average:
        """The sum of the changes times their shares, which may add up to less than 1."""
        padding = max(2, 1 << (len(messages) - 1).bit_length()) - len(messages)  # few programs serve all numbers
        padded = np.array([*messages, *[messages[0]] * padding]), np.array([*shares, *[0.0] * padding], np.float32)
        return Average(*self._average_on_host(*padded, row))

    def compile(self) -> None:
        """Run each program once, for up to four senders."""
        values = self.first_values([np.zeros(row.shape, row.dtype) for row in self._codec.row])
        message = self.encode(values.slow, values.slow, 1.0, None, 0).message
        self.largest(message, 0)
        for count in (2, 4):
            self.average([message] * count, [1.0] * count, 0)
        self.apply(values, message, 0)

    def _encode(self, slow: Rows, fast: Rows, scale: jax.Array, error: Rows, row: jax.Array) -> tuple:
        change = list(map(difference, slow, fast))
        with_feedback = [scale.astype(x.dtype) * x + self._error_decay * y for x, y in zip(change, error, strict=True)]
        message, quantized = changes.encode_row(self._codec, with_feedback, row)
        error = list(map(jnp.subtract, with_feedback, quantized))
        slow, fast = (list(map(changes.finite_values, rows)) for rows in (slow, fast))
        return message, error, _norm(change), _norm(slow), _largest(fast)

    def _largest(self, message: jax.Array, row: jax.Array) -> jax.Array:
        return _largest(self._codec.decode(message, row))

    def _average(self, messages: jax.Array, shares: jax.Array, row: jax.Array) -> tuple:
        mean = changes.average_changes(self._codec, messages, row, shares=shares)
        message, quantized = changes.encode_row(self._codec, mean, row)
        return message, list(map(jnp.subtract, mean, quantized))

    def _apply(self, values: Values, message: jax.Array, row: jax.Array) -> Values:
        return Values(*apply_mean(self._optimizer, self._codec.decode(message, row), *values))


arithmetic_of = functools.lru_cache(16)(Arithmetic)  # islands of one process share their programs


def _bytes_in(leaf: jax.ShapeDtypeStruct) -> int:
    return leaf.size * leaf.dtype.itemsize


def _norm(rows: Rows) -> jax.Array:
    return jnp.sqrt(sum(jnp.square(jnp.abs(x)).sum().astype(jnp.float32) for x in rows))


def _largest(rows: Rows) -> jax.Array:
    """Infinite if a value is not finite: a maximum may drop NaN."""
    return jnp.stack([jnp.where(jnp.isfinite(x), jnp.abs(x), jnp.inf).max().astype(jnp.float32) for x in rows]).max()
