"""Averages encoded pseudo-gradients on the host, because an accelerator would first finish its training step.

A message encodes one part of the model, and `row` is that part's index. `segments` defines buckets and windows.
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jax import lax

from crossover_jax._base.host import on_host
from crossover_jax.exchange import changes
from crossover_jax.exchange.changes import Codec
from crossover_jax.islands.host import cpu_device
from crossover_jax.islands.outer.coding import join_buckets
from crossover_jax.islands.outer.segments import Segmentation


class Average(NamedTuple):
    """An encoded mean pseudo-gradient, and its residual for error feedback."""

    message: np.ndarray
    residual: np.ndarray | None  # the quantization error of `message`, scaled and encoded too


class Averaging:
    """The compiled host programs that average and inspect encoded pseudo-gradients.

    `largest(message, row)` bounds the magnitudes in a message, and is infinite if one is not finite.
    """

    def __init__(self, segmentation: Segmentation, has_error: bool):
        self.message_bytes = segmentation.message_bytes
        self.largest: Callable[[np.ndarray, int], np.ndarray] = on_host(jax.jit(segmentation.codec.largest), cpu_device)
        self._codec = segmentation.codec
        self._residual_codec = segmentation.residual_codec
        self._has_error = has_error
        self._average_on_host = on_host(jax.jit(self._average), cpu_device)

    def average(self, messages: Sequence[np.ndarray], shares: Sequence[float], row: int, factor: float) -> Average:
        """Return the encoded sum of the pseudo-gradients times their shares, which may add up to less than 1."""
        # Pad to a power of two, so that few programs are compiled.
        padding = max(2, 1 << (len(messages) - 1).bit_length()) - len(messages)
        padded = np.array([*messages, *[messages[0]] * padding]), np.array([*shares, *[0.0] * padding], np.float32)
        return Average(*self._average_on_host(*padded, row, np.float32(factor)))

    def compile(self) -> None:
        """Compile the programs for up to four senders, by running each once."""
        message = np.zeros(self.message_bytes, np.uint8)
        self.largest(message, 0)
        for count in (2, 4):
            self.average([message] * count, [1.0] * count, 0, 1.0)

    def _average(self, messages: jax.Array, shares: jax.Array, row: jax.Array, factor: jax.Array) -> tuple:
        """Decode, average and encode the messages window by window. Also encode `factor` × the rounding error."""

        def average(codec: Codec, residual_codec: Codec, windows: jax.Array) -> tuple[jax.Array, jax.Array]:
            mean = changes.average_changes(codec, windows, row, shares=shares)
            message, quantized = changes.encode_row(codec, mean, row)
            residual = [factor.astype(x.dtype) * (x - y) for x, y in zip(mean, quantized, strict=True)]
            return message, residual_codec.encode(residual, row)

        buckets = zip(self._codec.codecs, self._residual_codec.codecs, self._codec.split(messages), strict=True)
        averages = [lax.map(functools.partial(average, x, y), windows.swapaxes(0, 1)) for x, y, windows in buckets]
        message, residual = map(join_buckets, zip(*averages, strict=True))
        return message, residual if self._has_error else None


cached_averaging = functools.lru_cache(16)(Averaging)  # islands of one process share their programs
