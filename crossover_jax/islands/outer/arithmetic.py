"""DiLoCo's arithmetic on one part, as pure functions: encoding its pseudo-gradient, and taking its outer step.

A part is the slice of the model that one island averages. φ (`slow`) is the global parameters, θ (`fast`) the island's
local ones, and a change is the pseudo-gradient φ − θ.

Islands must get the same bits from an outer step, on any processor. So the step uses only IEEE products and sums, and
keeps compilers from fusing the two. Tiny values are flushed to zero well above the subnormal range, which GPUs keep but
CPUs and TPUs flush.
"""

import enum
import functools
import itertools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax.algorithms.optimizers import difference
from crossover_jax.exchange import changes
from crossover_jax.exchange.changes import Rows
from crossover_jax.exchange.wire import MAX_INTEGER, SIGN_BITS
from crossover_jax.islands.outer.segments import Segmentation
from crossover_jax.islands.outer.settings import Diloco

MIN_MAGNITUDE = 2.0**-100  # smaller magnitudes in φ, the momentum and a mean become +0
STATISTICS = np.dtype(  # appended to an encoded pseudo-gradient
    [("norm", "f4"), ("slow_norm", "f4"), ("largest", "f4"), ("checksum", "u4"), ("is_damaged", "u4")]
)
TRAILER = np.dtype([("checksum", "u4"), ("is_damaged", "u4")])  # appended to a full copy of a part


class Values(NamedTuple):
    """The outer state of one part; with two leading axes, that of a segment."""

    slow: Rows  # φ
    momentum: Rows
    error: Rows  # this island's error feedback; empty without quantization
    checksum: jax.Array  # the expected checksum of φ and the momentum, which detects memory corruption


class Feedback(enum.IntEnum):
    """What becomes of a part's error feedback when φ moves."""

    KEEP = 0  # the last change was not in the mean
    REPLACE = 1  # the last change was averaged, so its quantization error is the new feedback
    DROP = 2  # the last change was refused


class Write(NamedTuple):
    """The coefficients of an update of the local parameters θ from the global parameters φ.

    θ ← `keep` × θ + `slow` × φ + `shift` × (φ − the earlier φ) − `sent` × θ as it was sent.
    """

    keep: float = 1.0
    slow: float = 0.0
    shift: float = 0.0
    sent: float = 0.0
    is_from_origin: float = 0.0  # if 1, θ as it was at the join is used in place of the earlier φ


class Arithmetic:
    """The pure functions that a device applies to one part. `row` is the part's number in its segment."""

    def __init__(self, segmentation: Segmentation, settings: Diloco):
        self._codec = codec = segmentation.codec
        self._residual_codec = segmentation.residual_codec
        self._settings = settings
        self.has_error = segmentation.message_bytes != segmentation.row_bytes and settings.error_decay > 0
        # If means are quantized to eight bits or fewer, bfloat16 is precise enough for momentum and error feedback.
        self.is_coarse = is_coarse = settings.wire in (*SIGN_BITS, *MAX_INTEGER)
        self._narrow = [
            x.update(dtype=jnp.bfloat16) if is_coarse and x.dtype == np.float32 else x for x in codec.vectors
        ]
        self._sizes = [row.size * row.dtype.itemsize for row in (*codec.vectors, *self._narrow)]
        self.values_bytes = sum(self._sizes) + TRAILER.itemsize

    def begin(self, slow: Rows, momentum: Rows | None) -> tuple[Values, jax.Array]:
        """Initialize a part's outer state from the global parameters `slow`. Also return their largest magnitude."""
        zeros = [jnp.zeros(row.shape, row.dtype) for row in self._narrow]
        slow = list(map(_flush_to_zero, slow))
        momentum = (
            [_flush_to_zero(x).astype(y.dtype) for x, y in zip(momentum, zeros, strict=True)] if momentum else zeros
        )
        values = Values(slow, momentum, zeros if self.has_error else [], _checksum(slow, momentum))
        return values, _max_finite_magnitude(slow)

    def encode(self, row: jax.Array, values: Values, fast: Rows, scale: jax.Array) -> tuple[jax.Array, Rows]:
        """Quantize the pseudo-gradient `scale` × (φ − θ) plus error feedback; return the message and the new error.

        `STATISTICS` are appended to the message.
        """
        change = list(map(difference, values.slow, fast))
        target = [scale.astype(x.dtype) * x for x in change]
        for i, error in enumerate(values.error):
            target[i] += self._settings.error_decay * error.astype(target[i].dtype)
        message = lax.optimization_barrier(self._codec.encode(target, row))  # or XLA:CPU encodes again to decode
        quantized = self._codec.decode(message, row)
        error = [(x - y).astype(old.dtype) for x, y, old in zip(target, quantized, values.error, strict=False)]
        statistics = jnp.stack(
            [_norm(change), _norm(list(map(changes.zero_nonfinite, values.slow))), _max_finite_magnitude(fast)]
        )
        return jnp.concatenate([message, statistics.view(jnp.uint8), _trailer(values).view(jnp.uint8)]), error

    def step(
        self, row: jax.Array, values: Values, next_error: Rows, mean: jax.Array, residual: jax.Array, flags: jax.Array
    ) -> tuple[Values, jax.Array]:
        """Take Nesterov's outer step on an encoded mean pseudo-gradient. Also return whether the part is corrupt.

        `flags` has two entries: whether there is a mean, and the `Feedback`. `residual` is the mean's own quantization
        error if this island computed the mean, and otherwise zeros.
        """
        has_mean, feedback = flags[0] == 1, flags[1]
        rate, decay = self._settings.learning_rate, self._settings.momentum
        slow, momentum = [], []
        for x, old, change in zip(values.slow, values.momentum, self._codec.decode(mean, row), strict=True):
            change = _prevent_fma(change)
            new = _flush_to_zero(_prevent_fma(decay * old.astype(x.dtype)) + change)
            update = _prevent_fma(rate * _flush_to_zero(_prevent_fma(decay * new) + change))
            slow.append(jnp.where(has_mean, _flush_to_zero(x - update), x))
            momentum.append(jnp.where(has_mean, new.astype(old.dtype), old))
        error = []
        for old, new, rest in zip(values.error, next_error, self._residual_codec.decode(residual, row), strict=False):
            kept = jnp.where(feedback == Feedback.KEEP, old, jnp.where(feedback == Feedback.REPLACE, new, 0))
            error.append((kept.astype(rest.dtype) + rest).astype(old.dtype))
        # A mismatch is carried into the new checksum, so that a step never hides corruption.
        damage = values.checksum - _checksum(values.slow, values.momentum)
        return Values(slow, momentum, error, _checksum(slow, momentum) + damage), damage != 0

    def copy(self, values: Values) -> Rows:
        """Return a part's global parameters, momentum and `TRAILER`, for sending to a peer.

        The host joins their bytes, since TPUs may pad an axis of four bytes.
        """
        return [*values.slow, *values.momentum, _trailer(values)]

    def split(self, bodies: np.ndarray) -> list[np.ndarray]:
        """View received bytes `[parts, values_bytes]` as global parameters, momentum and trailer, as in `copy`."""
        pieces = np.split(bodies, list(itertools.accumulate(self._sizes)), axis=1)
        dtypes = [*(row.dtype for row in (*self._codec.vectors, *self._narrow)), np.uint32]
        return [piece.view(dtype) for piece, dtype in zip(pieces, dtypes, strict=True)]

    def with_copy(self, values: Values, copy: Rows, is_taken: jax.Array) -> Values:
        """Replace a part's global parameters and momentum by a peer's `copy`, if that `is_taken` and has no NaN."""
        *new, trailer = copy
        old = [*values.slow, *values.momentum]
        is_taken = functools.reduce(jnp.logical_and, [~jnp.isnan(x).any() for x in new], is_taken)
        rows = [jnp.where(is_taken, x, y) for x, y in zip(new, old, strict=True)]
        checksum = jnp.where(is_taken, trailer[0], values.checksum)
        return Values(rows[: len(values.slow)], rows[len(values.slow) :], values.error, checksum)


def write_offset(write: Write, slow: jax.Array, earlier: jax.Array, origin: jax.Array, sent: jax.Array) -> jax.Array:
    """Compute what a `Write` of arrays adds to the local parameters. A factor of zero also cancels NaN and inf."""
    shift = difference(slow, jnp.where(write.is_from_origin == 1, origin, earlier))
    terms = (write.slow, slow), (write.shift, shift), (-write.sent, changes.zero_nonfinite(sent))
    return functools.reduce(jnp.add, [jnp.where(x == 0, 0, jnp.asarray(x, slow.dtype) * y) for x, y in terms])


def _map_bits(function: Callable[[jax.Array, jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Apply `function(bits, bits of MIN_MAGNITUDE)` to the bit pattern of each real number in `x`."""
    if jnp.iscomplexobj(x):
        return lax.complex(_map_bits(function, x.real), _map_bits(function, x.imag))
    words = jnp.dtype(f"uint{8 * x.dtype.itemsize}")
    return function(x.view(words), jnp.asarray(MIN_MAGNITUDE, x.dtype).view(words)).view(x.dtype)


def _flush_to_zero(x: jax.Array) -> jax.Array:
    return _map_bits(lambda bits, smallest: jnp.where(bits << 1 < smallest << 1, 0, bits), x)


def _prevent_fma(product: jax.Array) -> jax.Array:
    """Clear a product's last bit, so that it is rounded before it is added, unlike in a fused multiply-add."""
    return _map_bits(lambda bits, _: bits >> 1 << 1, _flush_to_zero(product))


def _checksum(slow: Rows, momentum: Rows) -> jax.Array:
    """Hash the global parameters and the momentum. It detects any one changed value, but no deliberate forgery."""
    total = jnp.uint32(0)
    for x in (*slow, *momentum):
        words = x.view(jnp.uint16).astype(jnp.uint32) if x.dtype.itemsize == 2 else x.view(jnp.uint32)
        total = _mix_bits(total) + _mix_bits(words + _mix_bits(lax.iota(jnp.uint32, words.size))).sum(dtype="u4")
    return total


def _mix_bits(words: jax.Array) -> jax.Array:
    """Scramble 32-bit words by a bijective hash."""
    words = (words ^ words >> 16) * jnp.uint32(0x9E3779B1)
    return words ^ words >> 15


def _trailer(values: Values) -> jax.Array:
    """Return a part's actual checksum, and whether it differs from the expected one."""
    checksum = _checksum(values.slow, values.momentum)
    return jnp.stack([checksum, (checksum != values.checksum).astype(jnp.uint32)])


def _norm(rows: Rows) -> jax.Array:
    """Return the L2 norm of all rows together."""
    return jnp.sqrt(sum(jnp.square(jnp.abs(x)).sum().astype(jnp.float32) for x in rows))


def _max_finite_magnitude(rows: Rows) -> jax.Array:
    """Return the largest magnitude in all rows, ignoring NaN and infinity."""
    return jnp.stack([jnp.abs(changes.zero_nonfinite(x)).max().astype(jnp.float32) for x in rows]).max()
