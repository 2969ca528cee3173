"""Encodes weights in units of a grid that all workers share, modulo the number of codes.

Two workers' codes differ as their weights do, as long as that is less than half the number of codes. So messages need
no reference. If a difference is larger, its code *wraps around*: it then looks random, and the grid grows.

Reference: Lu and De Sa, Moniqua: Modulo Quantized Communication in Decentralized SGD, arXiv:2002.11787.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax._base.leaves import widened
from crossover_jax.exchange.intervals import Step

BITS = {"int4": 4, "int8": 8, "bfloat16": 16, "float16": 16}
GOLDEN_RATIO = 40503  # times 2**−16; its multiples modulo 1 spread evenly
SUSPECT_SHARE, GROWTH = 0.85, 4  # a difference that takes this share of the range has probably wrapped around
LARGEST_WEIGHT = 1024.0  # larger ones do not coarsen a grid, since they may be masks beside much smaller ones


def draw_fraction(step: Step) -> jax.Array:
    """Return a number between 0 and 1 that is the same on all workers, and spreads evenly over the steps."""
    return (jnp.asarray(step).astype(jnp.uint32) * GOLDEN_RATIO % 2**16).astype(jnp.float32) / 2**16


class Codec(NamedTuple):
    """How weights become codes. The lowest code is blank: it stands for no value, and nobody mixes with it.

    >>> codec, grid = Codec.of("int8"), jnp.float32(0.5)
    >>> mine, theirs = (codec.encode(jnp.array(x), grid, 0) for x in ([1000.0, 1.0], [1003.0, jnp.nan]))
    >>> (codec.subtract(theirs, mine) * grid).tolist()
    [3.0, 0.0]
    """

    bits: int | None  # None sends the weights themselves
    dtype: Any

    @classmethod
    def of(cls, wire: str | None) -> "Codec":
        bits = BITS.get(wire or "float32")
        return cls(bits, jnp.dtype(jnp.float32 if bits is None else f"int{max(8, bits)}"))

    @property
    def blank(self) -> float:
        return jnp.nan if self.bits is None else -(2 ** (self.bits - 1))

    def encode(self, x: jax.Array, grid: jax.Array, step: Step) -> jax.Array:
        """Round with a dither that all workers share, so that differences have no bias, and equal weights none."""
        if self.bits is None:
            return x.astype(self.dtype)
        units, levels = jnp.floor(x * (1 / grid).astype(x.dtype) + draw_fraction(step).astype(x.dtype)), 2**self.bits
        codes = jnp.maximum(units - levels * jnp.floor(units / levels) + self.blank, self.blank + 1)
        return jnp.where(jnp.isfinite(units), codes, self.blank).astype(self.dtype)

    def subtract(self, theirs: jax.Array, mine: jax.Array) -> jax.Array:
        """Return the difference in units. The peer gets exactly its negative, even if it has wrapped around."""
        units = theirs - mine
        if self.bits is None:
            return jnp.where(jnp.isfinite(units), units, 0)
        unused = 8 * self.dtype.itemsize - self.bits
        units = (units << unused) >> unused
        return jnp.where((theirs == self.blank) | (mine == self.blank) | (units == self.blank), 0, units)

    def propose_grid(self, x: jax.Array, seen: jax.Array, grid: jax.Array, spread: jax.Array) -> jax.Array:
        """Return for each weight a grid whose range is twice the difference that this worker expects.

        It has `seen` a difference of so many units of `grid`, and updates may add `spread` to it. On a grid finer than
        a sixteenth of a weight's last bit, its codes would all be equal.
        """
        if self.bits is None:
            return jnp.ones_like(x, jnp.float32)
        seen = jnp.abs(seen.astype(jnp.float32))
        expected = jnp.maximum(seen * grid * jnp.where(seen > SUSPECT_SHARE * -self.blank, GROWTH, 1), jnp.abs(spread))
        size = jnp.clip(jnp.abs(x).astype(jnp.float32), 2.0**-40, LARGEST_WEIGHT)
        proposal = jnp.maximum(expected / (-self.blank / 2), size * (float(jnp.finfo(widened(x.dtype)).eps) / 16))
        return jnp.where(jnp.isfinite(x) & jnp.isfinite(proposal), proposal, 0)

    def pack(self, codes: jax.Array) -> jax.Array:
        """Put two codes of four bits into each byte. The last axis must have an even length."""
        if self.bits != 4:
            return codes
        high, low = jnp.split(codes, 2, axis=-1)
        return (high << 4) | (low & 15)

    def unpack(self, message: jax.Array) -> jax.Array:
        return jnp.concatenate([message >> 4, (message << 4) >> 4], axis=-1) if self.bits == 4 else message
