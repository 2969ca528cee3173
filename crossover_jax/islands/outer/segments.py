"""The parameters on the devices, as segments of equal rows: reading a segment, and overwriting rows of it."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.exchange.changes import Codec
from crossover_jax.exchange.segments import Segments
from crossover_jax.exchange.wire import Wire
from crossover_jax.islands.outer import shards
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.protocol.layout import PROTOCOL, Layout, digest
from crossover_jax.islands.transfer.hosts import cpu_device, on_host
from crossover_jax.islands.transfer.parameters import Parameters, named_sharding

SHORTEST_ROW = 8192  # values; shorter ones would pay too much for their heads
MOST_ROWS = 64
Shardings = tuple[NamedSharding | None, ...]
Arrays = list[np.ndarray]  # one for each bucket of a `Codec`: `[rows, length]` of a segment, or `[length]` of a row


class SegmentedParameters(Parameters):
    """The segments of `cj.diloco(stream=True)` on one device, whatever the hosts and devices of this island."""

    def __init__(self, like: PyTree, settings: Diloco, base: str):
        super().__init__(like)
        self.settings = settings
        self.every = settings.every
        self.codec = _codec(tuple(self.shapes), settings.every, settings.wire)
        said = [PROTOCOL, self.model, settings.terms, self.codec.num_owners]
        self.layout = Layout(self.model, digest(said), base=digest(base))
        self._on_all_hosts = self.hosts.along and NamedSharding(self.hosts.along.mesh, P())

    def read(self, leaves: Sequence[Any], segment: int) -> list[jax.Array]:
        """A copy of a segment, so the leaves may be donated to the next step."""
        read = _reader(self.codec, self.every, tuple(map(named_sharding, leaves)), self._on_all_hosts)
        return self.hosts.in_order(read(list(leaves), np.int32(segment)))

    def write(self, leaves: list[Any], segment: int, keep: np.ndarray, offset: Arrays, *, donate: bool) -> list[Any]:
        """The leaves in which each row of a segment has become its `keep` × itself + its `offset`."""
        write = _writer(self.codec, self.every, tuple(map(named_sharding, leaves)), donate)
        return self.hosts.in_order(write(leaves, np.int32(segment), keep, offset))

    def cut(self, leaves: Sequence[np.ndarray], segment: int) -> list[Arrays]:
        """The rows of a segment of leaves in the host's memory."""
        read = on_host(_reader(self.codec, self.every, (None,) * len(leaves), None))
        return [list(map(np.array, row)) for row in zip(*read(list(leaves), np.int32(segment)), strict=True)]

    def joined(self, segments: Sequence[Sequence[Arrays]]) -> list[np.ndarray]:
        """The leaves that the rows of all segments make up, in the host's memory and in float32 or wider."""
        write = _writer(self.codec, self.every, (None,) * len(self.shapes), donate=True)
        with jax.default_device(cpu_device()):
            leaves = [jnp.zeros(leaf.shape, widened(leaf.dtype)) for leaf in self.shapes]
            for segment, rows in enumerate(segments):
                offset = list(map(np.stack, zip(*rows, strict=True)))
                leaves = jax.block_until_ready(write(leaves, np.int32(segment), np.zeros(len(rows), "f4"), offset))
        return list(map(np.asarray, leaves))

    def compile_joining(self) -> None:
        """Compile `joined`, which the first checkpoint needs while peers train."""
        leaves = [leaf.update(dtype=widened(leaf.dtype)) for leaf in self.shapes]
        write = _writer(self.codec, self.every, (None,) * len(leaves), donate=True)
        with jax.default_device(cpu_device()):
            write.lower(leaves, np.int32(0), np.zeros(self.codec.num_owners, "f4"), self.zeros()).compile()

    def zeros(self) -> Arrays:
        """A segment."""
        return [np.zeros((self.codec.num_owners, *row.shape), row.dtype) for row in self.codec.row]

    def compile(self, *, donate: bool) -> None:
        """Compile `read` and `write` on one host, for leaves that lie as in `like`."""
        leaves = [leaf.update(sharding=sharding) for leaf, sharding in zip(self.shapes, self.shardings, strict=True)]
        shardings = tuple(map(named_sharding, leaves))
        _reader(self.codec, self.every, shardings, self._on_all_hosts).lower(leaves, np.int32(0)).compile()
        write = _writer(self.codec, self.every, shardings, donate)
        write.lower(leaves, np.int32(0), np.zeros(self.codec.num_owners, "f4"), self.zeros()).compile()


@functools.lru_cache(16)  # islands of one process share their programs
def _codec(shapes: tuple[jax.ShapeDtypeStruct, ...], every: int, wire: str | None) -> Codec:
    segment = jax.eval_shape(Segments(every, axis="").read, list(shapes), 0)
    segment = [jax.ShapeDtypeStruct(leaf.shape, widened(leaf.dtype)) for leaf in segment]
    fitting = max(sum(leaf.size for leaf in segment) // SHORTEST_ROW, 1)
    return Codec(segment, min(1 << fitting.bit_length() - 1, MOST_ROWS), Wire(wire, keeps_zeros=True))


@functools.lru_cache(16)
def _reader(codec: Codec, every: int, shardings: Shardings, on_all_hosts: NamedSharding | None) -> jax.stages.Wrapped:
    def read(leaves: list[jax.Array], number: jax.Array) -> list[jax.Array]:
        segment = [shards.read(Segments(every, ""), *pair, number) for pair in zip(leaves, shardings, strict=True)]
        return codec.to_rows([leaf.astype(widened(leaf.dtype)) for leaf in segment])

    return jax.jit(read, out_shardings=on_all_hosts)


@functools.lru_cache(16)
def _writer(codec: Codec, every: int, shardings: Shardings, donate: bool) -> jax.stages.Wrapped:
    def write(leaves: list[jax.Array], number: jax.Array, keep: jax.Array, offset: list[jax.Array]) -> list[jax.Array]:
        keeps = codec.to_leaves([jnp.broadcast_to(keep[:, None].astype(x.dtype), x.shape) for x in offset])
        return [
            shards.write(Segments(every, ""), leaf, sharding, number, *factors)
            for leaf, sharding, *factors in zip(leaves, shardings, keeps, codec.to_leaves(offset), strict=True)
        ]

    return jax.jit(write, out_shardings=list(shardings), donate_argnums=(0,) if donate else ())
