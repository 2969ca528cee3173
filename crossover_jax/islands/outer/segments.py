"""Splits a model into segments and parts, by shapes alone, so that differently sharded islands agree on them.

Each leaf is cut into windows, equal chunks of which each of the `every` segments gets one, or several for a huge leaf.
A segment is split into parts, also called rows, each of which one island averages.
"""

import functools
import math
from typing import NamedTuple

import jax

from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.exchange.changes import Codec
from crossover_jax.exchange.means import BUCKET_BYTES, group_into_buckets
from crossover_jax.exchange.segments import Segments
from crossover_jax.exchange.wire import Wire
from crossover_jax.islands.outer.coding import PartCodec
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.outer.shards import Windows
from crossover_jax.islands.protocol.layout import PROTOCOL, Layout, digest
from crossover_jax.islands.transfer.parameters import Parameters

SHORTEST_ROW = 8192  # the fewest values in a part; for smaller parts, headers would cost too much
LONGEST_ROW = 1 << 24  # the most values in a part; a device holds whole parts, and works on one at a time
MOST_ROWS = 64  # the most parts in a segment, unless they would exceed `LONGEST_ROW`
LARGEST_WINDOW = 1 << 23  # values that pass between an island's devices at a time
RESIDUAL_WIRE = "int4"  # the encoding in which a mean's quantization error is uploaded from the host to the devices


class Bucket(NamedTuple):
    """Small leaves that are encoded together, or one large leaf. A segment has `num_windows` windows of each leaf."""

    leaves: list[int]
    windows: list[Windows]
    num_windows: int
    layout: Codec  # arranges one window of each leaf into one row per part, without quantization


class Segmentation:
    """A model's buckets, its number of parts, and the codecs and byte sizes of one part.

    The segments are those of `cj.diloco(stream=True)` on one device, except for leaves with several windows per
    segment.
    """

    def __init__(self, shapes: tuple[jax.ShapeDtypeStruct, ...], every: int, wire: str | None):
        self.every = every
        windows = [_split_leaf(leaf.shape, every) for leaf in shapes]
        dtypes = [widened(leaf.dtype) for leaf in shapes]
        self.num_parts = num_parts = _num_parts(sum(x.size * x.count // every for x in windows))
        vectors = [jax.ShapeDtypeStruct((x.size,), dtype) for x, dtype in zip(windows, dtypes, strict=True)]
        members = group_into_buckets(vectors, BUCKET_BYTES)
        num_windows = [max(windows[i].count for i in leaves) // every for leaves in members]

        def codecs(wire: Wire) -> list[Codec]:
            return [Codec([vectors[i] for i in leaves], num_parts, wire) for leaves in members]

        self.buckets = [
            Bucket(leaves, [windows[i] for i in leaves], count, layout)
            for leaves, count, layout in zip(members, num_windows, codecs(Wire()), strict=True)
        ]
        self.codec = PartCodec(codecs(Wire(wire)), num_windows)
        self.residual_codec = PartCodec(codecs(Wire(RESIDUAL_WIRE)), num_windows)
        self.message_bytes, self.residual_bytes = self.codec.message_bytes, self.residual_codec.message_bytes
        self.row_bytes = sum(vector.size * vector.dtype.itemsize for vector in self.codec.vectors)


cached_segmentation = functools.lru_cache(16)(Segmentation)  # islands of one process share their programs


class SegmentedParameters(Parameters):
    """The model's floating-point leaves, with their DiLoCo segmentation and the hashes that peers must match."""

    def __init__(self, like: PyTree, settings: Diloco, base: str):
        super().__init__(like)
        self.settings = settings
        self.segmentation = cached_segmentation(tuple(self.shapes), settings.every, settings.wire)
        identity = [PROTOCOL, self.model, settings.terms, self.segmentation.num_parts]
        self.layout = Layout(self.model, digest(identity), base=digest(base))


def _split_leaf(shape: tuple[int, ...], every: int) -> Windows:
    """Split a leaf into equal chunks: one for each segment, or several if they would be too large."""
    per_segment = max(math.ceil(math.prod(shape) / every / LARGEST_WINDOW), 1)
    return Windows(shape, every * per_segment, Segments(every, axis="").has_rows(shape))


def _num_parts(segment_size: int) -> int:
    """Choose into how many parts a segment is split: a power of two, as most numbers of devices are."""
    fitting = max(segment_size // SHORTEST_ROW, 1)
    needed = max(math.ceil(segment_size / LONGEST_ROW), 1)
    return max(min(1 << fitting.bit_length() - 1, MOST_ROWS), 1 << (needed - 1).bit_length())
