"""Sends a gossip round as one all-to-all, if every worker sends equally many segments to every other.

NCCL launches collectives in one order, so FSDP's all-gathers would wait for all but the last of several permutes
(docs/design.md). Segments are the rows of one array here, so the program does not grow with the number of workers.
"""

import itertools
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jaxtyping import Array, Int

from crossover_jax._base.leaves import widened
from crossover_jax._base.marks import always_true
from crossover_jax.backends import cpu_hosts, gpus
from crossover_jax.backends.cpu_forms import materialize, unpack
from crossover_jax.exchange.cuts import Cut, Packing
from crossover_jax.exchange.lowering import permute, row_at, weighted_difference
from crossover_jax.exchange.packing import pack
from crossover_jax.exchange.wire import Seams, Wire, find_seams
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.tables import Table

COLLECTIVES = ("ppermute", "all_to_all")


class Routes(NamedTuple):
    """The plan of which segments a worker sends to which of the n − 1 others at each step.

    Each of the n − 1 messages has a fixed permutation of the workers, and equally many slots for segments.

    The segments that a step sends are its *rows*. A row takes one slot for each of its peers.
    """

    sources: Int[np.ndarray, "messages workers"]  # from whom each worker receives
    segments: Int[np.ndarray, "period rows"]
    slots: Int[np.ndarray, "period rows peers"]  # slot indices, counted across all messages
    share: float  # the mixing weight of each peer


def find_routes(pool: Pool, cut: Cut, table: Table) -> Routes | None:
    """Group a step's permutes into one message for every other worker. Returns None if their sizes would differ."""
    rounds = np.sort(table[0][table[0] >= 0])
    num_workers, share = pool.num_workers, pool.share[:, 1:]
    if not cut.is_equal or cut.by_rows or np.unique(share).size != 1 or not pool.keeps_agreement:
        return None
    # Every step must use the same rounds, in any order.
    if not rounds.size or (np.sort(table, axis=1) != np.sort(table[0])).any():
        return None
    permutations = pool.receive_from[rounds].reshape(-1, num_workers)
    sources, messages, counts = np.unique(permutations, axis=0, return_inverse=True, return_counts=True)
    if len(sources) != num_workers - 1 or (counts != counts[0]).any():
        return None
    workers = np.arange(num_workers)
    # Every worker must receive exactly one message from every other.
    if (np.sort(np.vstack([workers, sources]), axis=0) != workers[:, None]).any():
        return None
    segments = np.nonzero(table >= 0)[1].reshape(len(table), -1)
    slots_by_round = _rank(messages.reshape(-1)).reshape(len(rounds), -1)
    slots = slots_by_round[_rank(np.take_along_axis(table, segments, axis=1))]
    return Routes(sources.astype(np.int32), segments.astype(np.int32), slots, float(share.flat[0]))


def exchange_rows(
    leaves: list[Array],
    packings: list[Packing],
    step: Array,
    token: Array | None,
    *,
    routes: Routes,
    wire: Wire,
    axis: str,
    collective: str,
) -> list[Array]:
    """Exchange a device's leaves with all other workers, and return the update that gossip adds to each leaf.

    The update is Σ_j share (Q(x_j) − Q(x_i)), in float32 or wider.

    With the `token` of `gpus.gradient_token`, the messages are in flight while the gradient is computed.
    """
    changes = [jnp.zeros_like(leaf, widened(leaf.dtype)) for leaf in leaves]
    segments = row_at(routes.segments, step)
    codecs = [_RowCodec(leaves, packing, segments, wire) for packing in packings if packing.bounds[-1]]
    if not codecs:
        return changes
    encoded = [codec.encode() for codec in codecs]
    send = _send_all_to_all if collective == "all_to_all" else _send_permutes
    own, *received = send(lax.optimization_barrier(_join_dtypes(encoded)), step, token, routes, axis)
    by_dtype = zip(*(_split_dtypes(rows, encoded) for rows in (own, *received)), strict=True)
    for codec, messages in zip(codecs, by_dtype, strict=True):
        # Fused with the unpacking, decoding is not vectorized.
        change = materialize(partial(_weigh_differences, codec, routes.share), codec.seams, messages)
        for i, leaf in codec.unpack(change).items():
            changes[i] = leaf
    return changes


def _weigh_differences(codec: "_RowCodec", share: float, seams: Seams | None, messages: Sequence[Array]) -> Any:
    """Decode a worker's own rows and those of its peers, and return Σ_j share (Q(x_j) − Q(x_i))."""
    own, *peers = (codec.decode(message, seams) for message in messages)
    return sum((weighted_difference(share, values, own) for values in peers), start=0)


def apply_change(x: Array, change: Array) -> Array:
    """Add a gossip update to its leaf, clipped so that rounding cannot overflow the leaf's dtype."""
    mixed = x.astype(change.dtype) + change
    if not jnp.iscomplexobj(x):
        largest = jnp.asarray(jnp.finfo(x.dtype).max, change.dtype)
        mixed = jnp.where(jnp.isfinite(x) & jnp.isfinite(change), jnp.clip(mixed, -largest, largest), mixed)
    return mixed.astype(x.dtype)


def _send_all_to_all(rows: Array, step: Array, token: Array | None, routes: Routes, axis: str) -> list[Array]:
    """Send each segment to its peers in one all-to-all, and return the sent and the received segments.

    The result has this worker's own rows, and then those of each row's first peer, second peer, and so on.
    """
    worker = lax.axis_index(axis)
    num_messages, num_workers = routes.sources.shape
    sources = jnp.asarray(routes.sources.T)[worker]
    targets = jnp.asarray(np.argsort(routes.sources, axis=1).T, jnp.int32)[worker]
    contents = _rows_in_slots(routes, step)
    # An all-to-all also has a block for the sender itself. It crosses no link, and is never read.
    by_target = jnp.zeros((num_workers, contents.shape[1]), jnp.int32).at[targets].set(contents)
    sent = lax.optimization_barrier(_take_rows(rows, by_target.reshape(-1)))
    received = gpus.send_early(lambda x: lax.all_to_all(x, axis, 0, 0, tiled=True), sent, token)

    slots_per_message = contents.size // num_messages
    message, slot = jnp.divmod(row_at(routes.slots, step).T, slots_per_message)
    # Own rows are read from the buffer that was sent, so `rows` takes no memory during the gradient.
    own = _take_rows(gpus.wait_for(token, sent), targets[message[0]] * slots_per_message + slot[0])
    return [own, *(_take_rows(received, index) for index in sources[message] * slots_per_message + slot)]


def _send_permutes(rows: Array, step: Array, token: Array | None, routes: Routes, axis: str) -> list[Array]:
    """Send each segment to its peers, with one `ppermute` per worker. Returns what `_send_all_to_all` does."""
    messages: list[Array] = []
    for contents, sources in zip(_rows_in_slots(routes, step), routes.sources.tolist(), strict=True):
        message = _take_rows(rows, contents).reshape(-1)  # a TPU would pad one row of bytes to four
        # Hosts that send in different orders wait for each other. With a token, this would wait for the gradient too.
        if messages and token is None and cpu_hosts.are_in_use():
            message = gpus.wait_for(always_true(messages[-1][0] == 0), message)
        messages.append(permute(message, axis, sources, token))
    received = jnp.concatenate(messages).reshape(-1, rows.shape[1])
    return [gpus.wait_for(token, rows), *(_take_rows(received, index) for index in row_at(routes.slots, step).T)]


def _rows_in_slots(routes: Routes, step: Array) -> Int[Array, "messages slots"]:
    """Return which of the step's segments goes into each slot of each message."""
    period, _, num_peers = routes.slots.shape
    rows = np.argsort(routes.slots.reshape(period, -1), axis=1).astype(np.int32) // num_peers
    return row_at(rows, step).reshape(len(routes.sources), -1)


class _RowCodec:
    """Converts between the leaves of one dtype and the encoded rows of the segments that a step sends."""

    def __init__(self, leaves: list[Array], packing: Packing, segments: Array, wire: Wire):
        self._leaves = {i: leaves[i] for i in packing.leaves}
        self._segments = segments
        self._num_segments = len(packing.bounds) - 1
        self._row = jax.ShapeDtypeStruct((packing.bounds[1],), leaves[packing.leaves[0]].dtype)
        self._wire = wire
        starts = defaultdict(list)
        for start in itertools.accumulate(leaves[i].size for i in packing.leaves[:-1]):
            starts[start // self._row.size].append(start % self._row.size)
        seams = find_seams([starts[segment] for segment in range(self._num_segments)])
        self.seams = seams and seams.of(segments)

    def encode(self) -> Array:
        """Pack the leaves into one row per segment, and quantize the rows that this step sends."""

        def encode_row(row: Array, seams: Seams | None) -> Array:
            return self._wire._replace(seams=seams).encode(row)

        rows = pack(list(self._leaves.values()), self._num_segments * self._row.size).reshape(self._num_segments, -1)
        if len(self._segments) < self._num_segments:
            rows = _take_rows(rows, self._segments)
        return jax.vmap(encode_row)(rows, self.seams)

    def decode(self, messages: Array, seams: Seams | None) -> Array:
        """Dequantize one message per segment, to float32 or wider."""

        def decode_row(message: Array, seams: Seams | None) -> Array:
            return self._wire._replace(seams=seams).decode(message, self._row)

        return jax.vmap(decode_row)(messages, seams).astype(widened(self._row.dtype))

    def unpack(self, rows: Any) -> dict[int, Array]:
        """Split segments back into leaves, keyed by leaf index, with zeros for the segments that were not sent."""
        if len(self._segments) < self._num_segments:
            is_row = jnp.arange(self._num_segments, dtype=jnp.int32)[:, None] == self._segments[None]
            rows = jnp.where(is_row.any(1, keepdims=True), _take_rows(rows, is_row.argmax(1)), 0)
        leaves = unpack(rows.reshape(-1), [leaf.shape for leaf in self._leaves.values()])
        return dict(zip(self._leaves, leaves, strict=True))


def _join_dtypes(arrays: list[Array]) -> Array:
    """Concatenate arrays of different dtypes as bytes, because a collective takes only one dtype."""
    if len(arrays) == 1:
        return arrays[0]
    return jnp.concatenate([array.view(jnp.uint8) for array in arrays], axis=1)


def _split_dtypes(joined: Array, like: list[Array]) -> list[Array]:
    """Split concatenated bytes back into arrays with the shapes and dtypes of `like`."""
    if len(like) == 1:
        return [joined]
    parts = lax.split(joined, [array.shape[1] * array.dtype.itemsize for array in like], axis=1)
    return [part.view(array.dtype) for part, array in zip(parts, like, strict=True)]


def _take_rows(array: Array, indices: Array) -> Array:
    return jnp.take(array, indices, axis=0, mode="clip")


def _rank(values: np.ndarray) -> np.ndarray:
    """Return the position that each value would have after a stable sort of the last axis."""
    return np.argsort(np.argsort(values, kind="stable")).astype(np.int32)
