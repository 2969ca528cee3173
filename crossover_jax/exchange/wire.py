"""Quantizes messages: a vector `x` is sent as `encode(x)`, which decodes to Q(x) = `quantize(x)`.

A *wire* is the number format of messages. Integer formats split the vector into *blocks*, each with its own scale. A
*lane* is a position in a block, and a *seam* is a boundary between two leaves inside a block.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jaxtyping import Array

from crossover_jax._base.leaves import widened
from crossover_jax.backends.cpu_forms import largest_magnitudes, materialize
from crossover_jax.exchange import signs

WIRES = ("float32", "bfloat16", "float16", "int8", "int4")
BLOCK = 256  # integers that share a scale
MAX_INTEGER = {"int8": 127, "int4": 7}  # the largest absolute value of a quantized integer
SIGN_BITS = {"int2": 2, "int1": 1}  # bits per value; these are biased toward zero, and need error feedback
GRADIENT_WIRES = ("float32", "bfloat16", "int8")  # the others round too many small gradients to zero
FEEDBACK_WIRES = (*WIRES, *SIGN_BITS)


def check_wire(name: str | None, known: Sequence[str] = WIRES) -> None:
    """Raise `ValueError` for an unknown dtype of messages."""
    if name not in (None, *known):
        raise ValueError(f"`wire` must be None or one of {', '.join(known)}, got {name!r}.")


class Seams(NamedTuple):
    """The leaf boundaries (*seams*) that fall inside quantization blocks.

    Both fields are integers `[..., seams]`, in any order.

    The values after a seam get a scale of their own. If two leaves shared a scale, a leaf that is equal on all workers
    would be rounded differently by each, and a leaf of small values as coarsely as its neighbour.
    """

    block: Any
    lane: Any  # the position in the block; `BLOCK` marks a padding entry

    def of(self, message: Any) -> "Seams":
        """Select the leaf boundaries of one message, whose index may be traced, from a table for several."""
        return Seams(jnp.asarray(self.block)[message], jnp.asarray(self.lane)[message])


def find_seams(messages: Sequence[Iterable[int]]) -> Seams | None:
    """Find the leaf boundaries inside quantization blocks, given where leaves begin in each message.

    Returns a table `[messages, seams]`, or None if there is no such boundary.

    >>> seams = find_seams([[0, 256, 300], [10, 20]])
    >>> seams.block.tolist(), seams.lane.tolist()
    ([[1, 0], [0, 0]], [[44, 256], [10, 20]])
    """
    inside = [sorted({start for start in starts if start % BLOCK}) for starts in messages]
    shape = (len(inside), max(map(len, inside)))
    if not shape[1]:
        return None
    seams = Seams(np.zeros(shape, np.int32), np.full(shape, BLOCK, np.int32))
    for i, starts in enumerate(inside):
        seams.block[i, : len(starts)] = [start // BLOCK for start in starts]
        seams.lane[i, : len(starts)] = [start % BLOCK for start in starts]
    return seams


def _mask_before_seams(seams: Seams, num_blocks: int) -> Array:
    """Return a mask `[blocks, BLOCK]` of each quantization block's values before its first leaf boundary."""
    ends = jnp.full(num_blocks, BLOCK, jnp.int32).at[seams.block].min(seams.lane)
    return jnp.arange(BLOCK, dtype=jnp.int32)[None] < ends[:, None]


def _mask_after_seams(seams: Seams) -> Array:
    """Return a mask `[seams, BLOCK]` of the values from each leaf boundary to the next in its quantization block."""
    block, lane = seams.block[:, None], seams.lane[:, None]
    is_later = (block == block.T) & (lane < lane.T)
    ends = jnp.where(is_later, lane.T, BLOCK).min(1, keepdims=True)
    lanes = jnp.arange(BLOCK, dtype=jnp.int32)[None]
    return (lane <= lanes) & (lanes < ends)


class Rounded(NamedTuple):
    """A quantized vector that is not packed into bytes: its values, or integers `[blocks, BLOCK]` with scales."""

    values: Array
    scales: Array | None = None

    def values_like(self, x: Array) -> Array:
        """Dequantize to a vector of the size of `x`."""
        if self.scales is None:
            return self.values
        wide = widened(x.dtype)
        return (self.values.astype(wide) * self.scales[:, None].astype(wide)).reshape(-1)[: x.size]


class Wire(NamedTuple):
    """The quantizer Q of messages: their dtype, and whether it rounds toward zero or to the nearest value.

    A worker keeps x − (1 − s) Q(x), where s is its own mixing weight. For s ≥ ½, that has the sign of x even if Q
    rounds to nearest. For a smaller s, the sign is preserved only if |Q(x)| ≤ |x|, which `toward_zero` ensures. Finite
    numbers are never sent as infinity.
    """

    name: str | None = None
    toward_zero: bool = False
    seams: Seams | None = None  # the leaf boundaries in one message; they matter only for integers' scales
    keeps_nans: bool = False  # int8 and int4 decode a message with a NaN as all NaN, instead of sending a zero for it
    takes_roots: bool = False  # integers hold fourth roots: int8 then keeps values down to 1e-9 of a block's largest

    def with_seams(self, starts: Iterable[int]) -> "Wire":
        """Return a quantizer that starts a new scale at each of these positions, where leaves begin.

        >>> x = jnp.array([700.0, 0.7, -0.2])
        >>> Wire("int4").quantize(x).tolist(), (10 * Wire("int4").with_seams([1]).quantize(x)).round().tolist()
        ([700.0, 0.0, 0.0], [7000.0, 7.0, -2.0])
        """
        table = find_seams([starts])
        return self._replace(seams=table and Seams(table.block[0], table.lane[0]))

    def is_narrower(self, x: Array | jax.ShapeDtypeStruct) -> bool:
        """Return whether messages have fewer bits than the vector `x`."""
        return (
            self.name is not None
            and jnp.issubdtype(x.dtype, jnp.floating)
            and (1 if self.name in SIGN_BITS else jnp.dtype(self.name).itemsize) < x.dtype.itemsize
            and x.size > 0
        )

    def has_blocks(self, x: Array | jax.ShapeDtypeStruct) -> bool:
        """Return whether the vector `x` is sent as integers, with a scale for each block of them."""
        return self.name in MAX_INTEGER and self.is_narrower(x)

    def rounded(self, x: Array) -> "Rounded":
        """Quantize `x` for an exchange in memory, without packing its integers and scales into one message."""
        if not self.has_blocks(x) or self.seams is not None or self.takes_roots:
            return Rounded(self.quantize(x))
        max_int = MAX_INTEGER[str(self.name)]
        return Rounded(*materialize(lambda x: self._quantize_blocks(_finite_blocks(x), max_int), x))

    def encode(self, x: Array) -> Array:
        """Quantize the vector `x` into the message that is sent, or return `x` if that would save no bytes.

        Narrower floats are sent as their bits, because a CPU would send a bfloat16 as a float32.

        int8: a byte per value, then a float32 scale for every `BLOCK` values, their largest magnitude / 127. int4: half
        a byte per value, with the second half of the values in the upper bits; the scale is the magnitude / 7. int2
        and int1 are as `signs` packs them. The scales of `seams` come last.
        """
        if not self.is_narrower(x):
            return x
        if self.name in MAX_INTEGER:
            return self._encode_blocks(x, MAX_INTEGER[self.name])
        if self.name in SIGN_BITS:
            return self._encode_signs(x, SIGN_BITS[self.name])
        info = jnp.finfo(self.name)
        x = jnp.clip(x, *(jnp.asarray(end, x.dtype) for end in (info.min, info.max)))
        # A conversion alone is not enough: the compiler may remove a round trip of casts ("excess precision").
        nearest = lax.reduce_precision(x, info.nexp, info.nmant)
        bits = lax.bitcast_convert_type(nearest.astype(self.name), {16: jnp.uint16, 32: jnp.uint32}[info.bits])
        if self.toward_zero:  # bits − 1 is the next number closer to zero, for either sign
            bits = bits - (jnp.abs(nearest) > jnp.abs(x)).astype(bits.dtype)
        return bits

    def _encode_blocks(self, x: Array, max_int: int) -> Array:
        """Quantize a vector to int8 or int4 with a scale per block, and pack both into bytes."""
        blocks = _finite_blocks(x)
        if self.takes_roots:
            blocks = jnp.copysign(jnp.sqrt(jnp.sqrt(jnp.abs(blocks))), blocks)
        if self.seams is None:
            integers, scale = self._quantize_blocks(blocks, max_int)
        else:
            integers, scale = self._quantize_blocks(
                jnp.where(_mask_before_seams(self.seams, len(blocks)), blocks, 0), max_int
            )
            rest, rest_scale = self._quantize_blocks(
                jnp.where(_mask_after_seams(self.seams), blocks[self.seams.block], 0), max_int
            )
            integers = integers.at[self.seams.block].add(rest)
            scale = jnp.concatenate([scale, rest_scale])
        if self.keeps_nans:
            scale = jnp.where(jnp.isfinite(x).all(), scale, jnp.nan)
        integers = integers.reshape(-1)[: x.size]
        coded = (_pack_int4(integers) if self.name == "int4" else integers, scale)
        return jnp.concatenate([lax.bitcast_convert_type(y, jnp.uint8).reshape(-1) for y in coded])

    def _quantize_blocks(self, blocks: Array, max_int: int) -> tuple[Array, Array]:
        """Quantize each block to integers of at most `max_int` in magnitude, and return them with the scales."""
        wide = blocks.dtype
        largest = jnp.minimum(
            largest_magnitudes(blocks) / max_int, jnp.asarray(jnp.finfo(jnp.float32).max / max_int, wide)
        )
        scale = largest.astype(jnp.float32)
        if self.toward_zero:
            scale = scale * jnp.float32(1 - 2**-22)  # so that `max_int * scale` is at most the largest magnitude
        scaled = blocks / jnp.where(scale == 0, 1, scale)[:, None].astype(wide)
        integers = jnp.clip(jnp.trunc(scaled) if self.toward_zero else jnp.round(scaled), -max_int, max_int)
        if self.toward_zero:
            too_large = jnp.abs(integers * scale[:, None].astype(wide)) > jnp.abs(blocks)
            integers = jnp.where(too_large, integers - jnp.sign(integers), integers)
        return integers.astype(jnp.int8), scale

    def _encode_signs(self, x: Array, bits: int) -> Array:
        """Quantize a vector to one or two bits per value, and pack it into bytes."""
        blocks = _finite_blocks(x)
        is_value = _to_blocks(jnp.ones(x.shape, bool))  # padding would lower the mean magnitudes
        to_codes = partial(signs.to_codes, bits=bits)
        if self.seams is None:
            codes, magnitudes = to_codes(blocks, is_value)
        else:
            at = self.seams.block
            codes, magnitudes = to_codes(blocks, is_value & _mask_before_seams(self.seams, len(blocks)))
            later_codes, later_magnitudes = to_codes(blocks[at], is_value[at] & _mask_after_seams(self.seams))
            codes = codes.at[at].add(later_codes)
            magnitudes = jnp.concatenate([magnitudes, later_magnitudes])
        return signs.packed(codes.reshape(-1)[: x.size], magnitudes, bits)

    def _decode_signs(self, message: Array, x: Array | jax.ShapeDtypeStruct, bits: int) -> Array:
        """Dequantize a message of one or two bits per value."""
        codes, magnitudes = signs.unpacked(message, x.size, bits)
        codes = _to_blocks(codes)
        magnitudes = magnitudes.astype(widened(x.dtype))
        values = signs.from_codes(codes, magnitudes[: len(codes)])
        if self.seams is not None:
            at = self.seams.block
            later = jnp.where(_mask_after_seams(self.seams), signs.from_codes(codes[at], magnitudes[len(codes) :]), 0)
            values = jnp.where(_mask_before_seams(self.seams, len(codes)), values, 0).at[at].add(later)
        return values.reshape(-1)[: x.size]

    def decode(self, message: Array, x: Array | jax.ShapeDtypeStruct) -> Array:
        """Dequantize a message to the vector Q(x). `x` gives the dtype and size of the encoded vector.

        >>> wire, x = Wire("int8"), jnp.array([127.0, 0.4, -3.6])
        >>> wire.decode(wire.encode(x), x).tolist(), wire.encode(x).nbytes
        ([127.0, 0.0, -4.0], 7)
        """
        if not self.is_narrower(x):
            return message
        if self.name in SIGN_BITS:
            return self._decode_signs(message, x, SIGN_BITS[self.name])
        if self.name not in MAX_INTEGER:
            return lax.bitcast_convert_type(message, jnp.dtype(self.name))
        values = self._decode_blocks(message, x)
        return jnp.copysign(jnp.square(jnp.square(values)), values) if self.takes_roots else values

    def _decode_blocks(self, message: Array, x: Array | jax.ShapeDtypeStruct) -> Array:
        """Multiply the integers of a message in int8 or int4 by their scales."""
        size = -(-x.size // 2) if self.name == "int4" else x.size
        integers = lax.bitcast_convert_type(message[:size], jnp.int8)
        integers = (_unpack_int4(integers)[: x.size] if self.name == "int4" else integers).astype(widened(x.dtype))
        scale = lax.bitcast_convert_type(message[size:].reshape(-1, 4), jnp.float32).astype(integers.dtype)
        blocks = _to_blocks(integers)
        if self.seams is None:
            return (blocks * scale[:, None]).reshape(-1)[: x.size]
        count = len(blocks)
        values = jnp.where(_mask_before_seams(self.seams, count), blocks, 0) * scale[:count, None]
        rest = jnp.where(_mask_after_seams(self.seams), blocks[self.seams.block], 0) * scale[count:, None]
        return values.at[self.seams.block].add(rest).reshape(-1)[: x.size]

    def magnitudes(self, message: Array, x: Array | jax.ShapeDtypeStruct) -> Array:
        """Return the absolute values that occur in a decoded message.

        For int1 and int2, these are the blocks' stored magnitudes, so the message need not be decoded.
        """
        if self.name in SIGN_BITS and self.is_narrower(x):
            return jnp.abs(signs.unpacked(message, x.size, SIGN_BITS[self.name])[1].astype(jnp.float32))
        return jnp.abs(self.decode(message, x))

    def quantize(self, x: Array) -> Array:
        """Return Q(x), the values of `x` after encoding and decoding: `x` itself if nothing is lost."""
        return self.decode(self.encode(x), x) if self.is_narrower(x) else x


def _to_blocks(x: Array) -> Array:
    """Pad a vector with zeros, and reshape it to quantization blocks `[blocks, BLOCK]`."""
    return jnp.pad(x, (0, -x.size % BLOCK)).reshape(-1, BLOCK)


def _finite_blocks(x: Array) -> Array:
    """Reshape a vector to quantization blocks, in float32 or wider, with zeros for NaN and infinities."""
    blocks = _to_blocks(x).astype(widened(x.dtype))
    # One number that is not finite must not spoil the scale of the 255 around it.
    return jnp.where(jnp.isfinite(blocks), blocks, 0)


def _pack_int4(integers: Array) -> Array:
    """Pack two integers from −8 to 7 into each int8, with the vector's second half in the upper bits."""
    lower, upper = jnp.pad(integers, (0, integers.size % 2)).reshape(2, -1)
    return (lower & 15) | (upper << 4)


def _unpack_int4(packed: Array) -> Array:
    return jnp.concatenate([(packed << 4) >> 4, packed >> 4])  # a shift of an int8 to the right keeps its sign
