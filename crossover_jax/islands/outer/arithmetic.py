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
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.transfer.hosts import cpu_device


class Values(NamedTuple):
    """What is the same on all islands, of one row."""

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
    largest: np.ndarray  # magnitude in θ


class Change(NamedTuple):
    """One island's change of one row."""

    message: np.ndarray
    weight: float
    norm: float  # of its whole segment, as if it had taken `every` steps
    delivered: float


class Average(NamedTuple):
    message: np.ndarray
    error: Arrays  # what it leaves out of the mean
    is_accepted: np.ndarray  # for each change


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
        self.largest: Callable[[np.ndarray, int], np.ndarray] = _on_host(self._largest)
        self.apply: Callable[[Values, np.ndarray, int], Values] = _on_host(self._apply)
        self._encode_on_host = _on_host(self._encode)
        self._average_on_host = _on_host(self._average)

    def first_values(self, slow: Arrays) -> Values:
        """Before any outer step. Nothing is copied, because no array of `Values` is ever changed."""
        return Values(slow, self._first_optimizer_state)

    def values_in(self, body: bytearray) -> Values:
        """From `values_bytes` bytes, in which the leaves follow each other."""
        leaves, tree = jax.tree.flatten(self._like)
        starts = itertools.accumulate(map(_bytes_in, leaves), initial=0)
        return tree.unflatten(np.frombuffer(body, x.dtype, x.size, at) for x, at in zip(leaves, starts, strict=False))

    def encode(self, slow: Arrays, fast: Arrays, error: Arrays | None, row: int) -> Encoded:
        """φ − θ, with error feedback."""
        return Encoded(*self._encode_on_host(slow, fast, error or list(map(np.zeros_like, fast)), row))

    def average(self, sent: Sequence[Change], slow: Arrays, row: int) -> Average:
        """The weighted mean of the changes that are no outliers."""
        count = max(2, 1 << (len(sent) - 1).bit_length())  # few programs serve all numbers of senders
        padded = [*sent, *[Change(sent[0].message, 0.0, 0.0, 0.0)] * (count - len(sent))]
        messages, weights, norms, _ = map(np.array, zip(*padded, strict=True))
        weights = np.float32(weights / weights.max())
        message, error, is_accepted = self._average_on_host(messages, weights, np.float32(norms), slow, row)
        return Average(message, error, is_accepted[: len(sent)])

    def compile(self) -> None:
        """Run each program once, for up to four senders."""
        values = self.first_values([np.zeros(row.shape, row.dtype) for row in self._codec.row])
        message = self.encode(values.slow, values.slow, None, 0).message
        self.largest(message, 0)
        for count in (2, 4):
            self.average([Change(message, 1.0, 0.0, 0.0)] * count, values.slow, 0)
        self.apply(values, message, 0)

    def _encode(self, slow: Rows, fast: Rows, error: Rows, row: jax.Array) -> tuple:
        change = list(map(difference, slow, fast))
        with_feedback = [x + self._error_decay * y for x, y in zip(change, error, strict=True)]
        message, quantized = changes.encode_row(self._codec, with_feedback, row)
        error = list(map(jnp.subtract, with_feedback, quantized))
        return message, error, _norm(change), _largest(list(map(changes.finite_values, fast)))

    def _largest(self, message: jax.Array, row: jax.Array) -> jax.Array:
        return _largest(self._codec.decode(message, row))

    def _average(self, messages: jax.Array, weights: jax.Array, norms: jax.Array, slow: Rows, row: jax.Array) -> tuple:
        segment_norm = _norm(list(map(changes.finite_values, slow))) * self._codec.num_owners**0.5
        is_accepted = changes.accepted(norms, segment_norm) & (weights > 0)
        mean = changes.average_changes(self._codec, messages, row, is_accepted, weights=weights)
        message, quantized = changes.encode_row(self._codec, mean, row)
        return message, list(map(jnp.subtract, mean, quantized)), is_accepted

    def _apply(self, values: Values, message: jax.Array, row: jax.Array) -> Values:
        return Values(*apply_mean(self._optimizer, self._codec.decode(message, row), *values))


arithmetic_of = functools.lru_cache(16)(Arithmetic)  # islands of one process share their programs


def _on_host(function: Callable) -> Callable:
    jitted = jax.jit(function)

    def call(*args: Any) -> Any:
        with jax.default_device(cpu_device()):
            return jax.tree.map(np.asarray, jitted(*args))

    return call


def _bytes_in(leaf: jax.ShapeDtypeStruct) -> int:
    return leaf.size * leaf.dtype.itemsize


def _norm(rows: Rows) -> jax.Array:
    return jnp.sqrt(sum(jnp.square(jnp.abs(x)).sum().astype(jnp.float32) for x in rows))


def _largest(rows: Rows) -> jax.Array:
    """Infinite if a value is not finite: a maximum may drop NaN."""
    return jnp.stack([jnp.where(jnp.isfinite(x), jnp.abs(x), jnp.inf).max().astype(jnp.float32) for x in rows]).max()
