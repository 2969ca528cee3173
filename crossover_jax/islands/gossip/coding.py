"""The jitted programs of gossip: `packer` encodes parameters into segments, and `adder` applies a peer's segments.

A box is a rectangular slice of a leaf. A segment, the content of one message, has one `Vector` of boxes for each dtype.
Its encoded, possibly quantized, values are called bits. On several hosts, a vector has one row per device.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.leaves import widened
from crossover_jax.exchange.wire import BLOCK, MAX_INTEGER, Wire
from crossover_jax.islands.host import cpu_device
from crossover_jax.islands.protocol.layout import Segment
from crossover_jax.islands.transfer import shards
from crossover_jax.islands.transfer.boxes import Box


class Vector(NamedTuple):
    """The boxes of one dtype in a segment, end to end, in `rows` equal rows that are encoded one by one."""

    boxes: tuple[Box, ...]
    dtype: np.dtype
    wire: Wire
    rows: int

    @property
    def is_narrowed(self) -> bool:
        """Whether the values are sent in fewer bits than their dtype has."""
        return self.wire.is_narrower(jax.ShapeDtypeStruct((1,), self.dtype))

    @property
    def block(self) -> int:
        """The number of values that share a quantization scale."""
        return BLOCK if self.wire.name in MAX_INTEGER and self.is_narrowed else 1

    @property
    def offsets(self) -> list[int]:
        """The position at which each leaf slice begins in the vector.

        Each leaf begins a new quantization block. If leaves shared a scale with their neighbours, two equal leaves
        would be rounded differently and drift apart.
        """
        offsets = []
        end = 0
        for before, box in zip((None, *self.boxes), self.boxes, strict=False):
            if before is not None and before.leaf != box.leaf:
                end += -end % self.block
            offsets.append(end)
            end += box.size
        return offsets

    @property
    def row(self) -> jax.ShapeDtypeStruct:
        """The shape and dtype of one device's row of the vector, before encoding."""
        length = -(-(self.offsets[-1] + self.boxes[-1].size) // self.rows)
        if self.rows > 1:
            length += -length % self.block
        return jax.ShapeDtypeStruct((length,), self.dtype)

    @property
    def bits(self) -> jax.ShapeDtypeStruct:
        """The shape and dtype of one device's row of the vector, after encoding."""
        return _encoded_shape(self.wire, self.row)

    def encode(self, parts: Sequence[jax.Array]) -> jax.Array:
        """Pad and concatenate the leaf slices, and encode them for sending."""
        ends = [*self.offsets[1:], self.rows * self.row.size]
        padded = [
            jnp.pad(part.reshape(-1).astype(self.dtype), (0, end - offset - part.size))
            for part, offset, end in zip(parts, self.offsets, ends, strict=True)
        ]
        vector = jnp.concatenate(padded)
        if self.rows == 1:
            return _encode(self.wire, vector)
        return jax.vmap(functools.partial(_encode, self.wire))(vector.reshape(self.rows, -1))

    def decode(self, bits: jax.Array) -> jax.Array:
        """Decode received bits into a flat vector, in float32 or wider."""
        decode = functools.partial(self.wire.decode, x=self.row)
        vector = decode(bits) if self.rows == 1 else jax.vmap(decode)(bits).reshape(-1)
        return vector.astype(widened(self.dtype))

    def mixed(self, offered: np.ndarray, mine: np.ndarray, theirs: np.ndarray, fraction: float = 0.5) -> Any:
        """Compute offered + fraction (theirs − mine) for one encoded row, on the host."""
        if not self.is_narrowed:
            wide = widened(self.dtype)
            return (offered + (theirs.astype(wide) - mine.astype(wide)) * fraction).astype(mine.dtype)
        # An accelerator would first finish all steps that the loop has dispatched.
        with jax.default_device(cpu_device()):
            return _mix(self.wire, self.row, offered, mine, theirs, fraction)

    def largest(self, bits: np.ndarray) -> float:
        """Return the largest magnitude in an encoded row; NaN or infinite if one of its numbers is."""
        largest_level = 1
        if not self.is_narrowed:
            dtype = np.zeros(0, self.dtype).real.dtype
        elif self.wire.name in MAX_INTEGER:
            bits = bits[-4 * -(-self.row.size // BLOCK) :]  # the scales
            dtype = np.dtype(np.float32)
            largest_level = MAX_INTEGER[self.wire.name]
        else:
            dtype = np.dtype(jnp.dtype(self.wire.name))
        # Without the sign bit, floats have the same order as the integers with their bits, even infinities and NaN.
        as_integers = bits.view(f"uint{8 * dtype.itemsize}")
        largest = (as_integers & ~as_integers.dtype.type(1 << 8 * dtype.itemsize - 1)).max()
        return float(largest.view(dtype)) * largest_level


Program = tuple[tuple[Vector, ...], ...]  # the segments that are packed, and added, together


@functools.lru_cache(256)
def packer(
    program: Program, shardings: tuple[Any, ...], reference_shardings: tuple[Any, ...], bits_sharding: Any
) -> jax.stages.Wrapped:
    """Build the jitted `pack(leaves, references, shift)`, which encodes segments, as deltas if they have references.

    `shift` is None, or the box's start as a traced value, so that all equally shaped boxes of a large leaf share one
    compiled program.
    """

    def pack(leaves: list[jax.Array], references: list[Any], shift: Any) -> list[Segment]:
        def read_delta(box: Box) -> jax.Array:
            values = _read(leaves[box.leaf], box, shift, shardings[box.leaf])
            if references[box.leaf] is None:
                return values
            wide = widened(values.dtype)
            return values.astype(wide) - _read(references[box.leaf], box, shift, reference_shardings[box.leaf]).astype(
                wide
            )

        return [tuple(vector.encode([*map(read_delta, vector.boxes)]) for vector in segment) for segment in program]

    return jax.jit(pack, out_shardings=bits_sharding)


@functools.lru_cache(256)
def adder(program: Program, shardings: tuple[Any, ...], donate: bool) -> jax.stages.Wrapped:
    """Build the jitted function that adds fraction × (theirs − mine) to the leaves.

    `add(leaves, mine, theirs, fractions, shift)` also returns each segment's ‖theirs − mine‖².

    There is a fraction for each row and segment, because the hosts of an island meet different peers.
    """

    def add(
        leaves: list[jax.Array], mine: list[Segment], theirs: list[Segment], fractions: jax.Array, shift: Any
    ) -> tuple[list, jax.Array]:
        leaves = list(leaves)
        squares = []
        by_segment = fractions.reshape(-1, len(program)).T
        for segment, our_bits, their_bits, by_row in zip(program, mine, theirs, by_segment, strict=True):
            square = jnp.float32(0)
            for vector, ours, others in zip(segment, our_bits, their_bits, strict=True):
                difference = vector.decode(others) - vector.decode(ours)
                square += jnp.sum(jnp.abs(difference) ** 2).astype(jnp.float32)
                moves = (difference.reshape(vector.rows, -1) * by_row[:, None].astype(difference.dtype)).reshape(-1)
                for box, offset in zip(vector.boxes, vector.offsets, strict=True):
                    move = moves[offset : offset + box.size].reshape(box.shape)
                    leaves[box.leaf] = _add_to_slice(leaves[box.leaf], move, box, shift, shardings[box.leaf])
            squares.append(square)
        return leaves, jnp.stack(squares)

    return jax.jit(add, out_shardings=(list(shardings), None), donate_argnums=(0,) if donate else ())


def _read(leaf: jax.Array, box: Box, shift: Any, sharding: Any) -> jax.Array:
    """Slice a box out of a leaf, at the traced position `shift` if there is one."""
    if box.shape == leaf.shape:
        return leaf
    return leaf[box.slices] if shift is None else shards.read(leaf, shift, box.shape, sharding)


def _add_to_slice(leaf: jax.Array, move: jax.Array, box: Box, shift: Any, sharding: Any) -> jax.Array:
    """Return the leaf with `move` added to the elements of a box."""

    def plus(values: jax.Array, move: jax.Array) -> jax.Array:
        return (values.astype(move.dtype) + move).astype(values.dtype)

    if box.shape == leaf.shape:
        return plus(leaf, move)
    return shards.update(leaf, box.start if shift is None else shift, move, sharding, plus)


def _encode(wire: Wire, row: jax.Array) -> jax.Array:
    """Encode a row. If it is not finite, its quantization scales become NaN, so that peers refuse the segment."""
    bits = wire.encode(row)
    if wire.name not in MAX_INTEGER or not wire.is_narrower(row):
        return bits
    return jnp.where(jnp.isfinite(row).all(), bits, jnp.uint8(255))


@functools.lru_cache(1024)
def _encoded_shape(wire: Wire, row: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
    return jax.eval_shape(wire.encode, row)


@functools.partial(jax.jit, static_argnums=(0, 1))
def _mix(
    wire: Wire, row: jax.ShapeDtypeStruct, offered: jax.Array, mine: jax.Array, theirs: jax.Array, fraction: float
) -> jax.Array:
    """Decode three rows, and encode offered + fraction (theirs − mine)."""
    x, a, b = (wire.decode(bits, row) for bits in (offered, mine, theirs))
    return _encode(wire, (x + (b - a) * fraction).astype(row.dtype))
