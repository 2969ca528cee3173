"""Sends the segments of a gossip round by `ppermute`, and averages what arrives. There are three forms:

* By channels: each round of the pool is one static permute, a *channel*. A table that is read at run time chooses the
  segments that it carries.
* By switch: each segment chooses its permute in a `lax.switch`.
* By index: one device holds all workers, and reads what they would send.

Throughout, `arrays` are the packed parameters, and `pieces` says where each is cut into segments. `p` is a round of the
pool. A `row` of the table holds each segment's round at one step, or −1 if it is not sent. `share` holds the mixing
weights, the worker's own first. Q is the quantizer, or `wire`.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jaxtyping import Array

from crossover_jax._base.axes import checks_types
from crossover_jax._base.leaves import widened
from crossover_jax.backends import cpu_hosts, gpus
from crossover_jax.backends.cpu_forms import LARGEST_INDEX
from crossover_jax.exchange.wire import BLOCK, MAX_INTEGER, Rounded, Seams, Wire, find_seams
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.tables import Table


def row_at(table: np.ndarray, step: Any) -> Array:
    """Return row `step % len(table)` of a table, for a traced `step`."""
    step = step.astype(jnp.int32) if step.dtype.itemsize < 4 else step  # a uint8 cannot be compared with 1024
    return jnp.asarray(table)[step % len(table)]


# For each array: (the dimension along which it is cut, the `num_segments + 1` bounds of its segments).
Pieces = Sequence[tuple[int, tuple[int, ...]]]
# For each channel: (its round, the ranges of segments that it carries). A range is (first segment, count), and its
# first segment is traced if the table is read at run time.
Channels = Sequence[tuple[int, Sequence[tuple[Any, int]]]]
# Returns the quantizer for a message of these segments.
MakeWire = Callable[[Sequence[tuple[Any, int]]], Wire]


class Transport(NamedTuple):
    """Between whom, and in which encoding, the messages of one exchange travel."""

    pool: Pool
    axis: str
    make_wire: MakeWire
    token: Array | None = None  # from `gpus.gradient_token`: messages are in flight while the gradient is computed

    def send(self, message: Array, p: int) -> Iterator[Array]:
        """Send a message along the permutations of round `p`, and yield what arrives from each peer.

        A permutation whose message no worker uses is skipped.
        """
        for k in _active_peers(self.pool, p) if message.size else ():
            yield permute(message, self.axis, self.pool.receive_from[p, k].tolist(), self.token)

    def weights(self, p: int) -> list[Any]:
        """Return this worker's mixing weights in round `p`: its own, and then each peer's.

        A weight that is the same on all workers is a plain number.
        """
        rows = [self.pool.share[p, k] for k in (0, *(1 + k for k in _active_peers(self.pool, p)))]
        return [row[0] if (row == row[0]).all() else jnp.asarray(row)[lax.axis_index(self.axis)] for row in rows]


def make_message_wire(
    wire: Wire, arrays: list[Array], pieces: Pieces, starts: tuple[int, ...], segments: Sequence[tuple[Any, int]]
) -> Wire:
    """Return the quantizer for a message of these segments, with a new scale wherever a leaf begins.

    The message is the one that `_read_segments` makes. `starts` says where leaves begin in the packed vector.
    """
    if wire.name not in MAX_INTEGER or (len(arrays) == 1 and not starts):
        return wire
    seams, offset = [], 0
    for first, count in segments:
        is_static = isinstance(first, int)
        for i, (x, (d, bounds)) in enumerate(zip(arrays, pieces, strict=True)):
            ranges = [_segment_range(bounds, s, count) for s in ([first] if is_static else range(len(bounds) - 1))]
            size = ranges[0][1] * math.prod(x.shape[:d] + x.shape[d + 1 :])
            # Every segment starts a new scale, even after an adjacent one: with a traced step, adjacency is unknown.
            boundaries = (*starts, *bounds) if i == 0 and starts else ()
            inside = [
                [offset + p - start for p in boundaries if start < p < start + length] for start, length in ranges
            ]
            if size and (table := find_seams([[offset, *positions] for positions in inside])):
                seams.append(table.of(0 if is_static else first))
            offset += size
    if not seams:
        return wire
    return wire._replace(seams=Seams(*(jnp.concatenate(field) for field in zip(*seams, strict=True))))


def static_channels(row: np.ndarray) -> Channels:
    """Group segments by the permutation that they take at a known step, and merge adjacent ones."""
    channels = []
    for p in np.unique(row[row >= 0]).tolist():
        segments = np.flatnonzero(row == p)
        runs = np.split(segments, np.flatnonzero(np.diff(segments) > 1) + 1)
        channels.append((p, [(int(run[0]), len(run)) for run in runs]))
    return channels


def traced_channels(table: Table, step: Any) -> Channels:
    """Group segments by the permutation that they take at a traced step.

    All rows of the table must use each round equally often.
    """
    segments = row_at(np.argsort(table, axis=1, kind="stable").astype(np.int32), step)  # in the order of their rounds
    rounds = np.sort(table[0])
    used_rounds = np.unique(rounds[rounds >= 0]).tolist()
    return [(p, [(segments[i], 1) for i in np.flatnonzero(rounds == p).tolist()]) for p in used_rounds]


def exchange_by_channels(
    arrays: list[Array], pieces: Pieces, channels: Channels, transport: Transport, in_flight: int | None
) -> list[Array]:
    """Average segments with their peers by static permutes, `in_flight` of them at a time (None: all).

    Within such a group, no message waits for another. Only the first group can overlap with the gradient.
    """
    if in_flight is None and cpu_hosts.are_in_use():
        in_flight = 1  # hosts that send in different orders wait for each other
    shapes = [x.shape for x in arrays]
    arrays, pieces = _reshape_for_int32(arrays, pieces)
    size = in_flight or len(channels) or 1
    for first in range(0, len(channels), size):
        arrays = _exchange_group(arrays, pieces, channels[first : first + size], transport)
    return [x.reshape(shape) for x, shape in zip(arrays, shapes, strict=True)]


def change_by_channels(arrays: list[Array], pieces: Pieces, channels: Channels, transport: Transport) -> list[Array]:
    """Send segments by static permutes, and return the update that gossip would add to the arrays.

    The update is Σ_k share[1 + k] (Q(x_j) − Q(x_i)), and needs only the messages.
    """
    shapes = [x.shape for x in arrays]
    arrays, pieces = _reshape_for_int32(arrays, pieces)
    vectors = [_read_segments(arrays, pieces, segments) for _, segments in channels]
    wires = [transport.make_wire(segments) for _, segments in channels]
    sent = lax.optimization_barrier([wire.encode(x) for x, wire in zip(vectors, wires, strict=True)])
    received = [[*transport.send(message, p)] for message, (p, _) in zip(sent, channels, strict=True)]
    sent, received = lax.optimization_barrier((sent, received))
    changes = [jnp.zeros_like(x) for x in arrays]
    for (p, segments), x, wire, message, peer_messages in zip(channels, vectors, wires, sent, received, strict=True):
        wide = widened(x.dtype)
        own = wire.decode(gpus.wait_for(transport.token, message), x).astype(wide)
        change = jnp.zeros_like(own)
        for share, peer_message in zip(transport.weights(p)[1:], peer_messages, strict=bool(x.size)):
            change += weighted_difference(share, wire.decode(peer_message, x).astype(wide), own)
        changes = _write_segments(changes, pieces, segments, change.astype(x.dtype))
    return [x.reshape(shape) for x, shape in zip(changes, shapes, strict=True)]


def weighted_difference(share: Any, values: Array, own: Array) -> Array:
    """Compute `share * (values - own)` without overflow. Equal infinities, as in a mask, give 0."""
    return _select_value(values == own, 0, _scale(share, values) - _scale(share, own))


def _reshape_for_int32(arrays: list[Array], pieces: Pieces) -> tuple[list[Array], Pieces]:
    """Give an array's equal segments a dimension of their own if their offsets would overflow int32."""
    arrays, new_pieces = list(arrays), list(pieces)
    for i, (dimension, bounds) in enumerate(pieces):
        if bounds[-1] > LARGEST_INDEX and len(set(np.diff(bounds))) == 1:
            shape, count = arrays[i].shape, len(bounds) - 1
            arrays[i] = arrays[i].reshape(*shape[:dimension], count, bounds[1], *shape[dimension + 1 :])
            new_pieces[i] = (dimension, tuple(range(count + 1)))
    return arrays, new_pieces


def _exchange_group(arrays: list[Array], pieces: Pieces, channels: Channels, transport: Transport) -> list[Array]:
    """Send a group of segments at once, average each with what arrives, and only then write them back.

    The barriers keep alive only what was sent and received. Without them the TPU compiler holds the arrays while
    messages arrive, and allocates the result before the last message is averaged (tests/exchange/test_memory.py).
    """
    sent = lax.optimization_barrier([_read_segments(arrays, pieces, segments) for _, segments in channels])
    wires = [transport.make_wire(segments) for _, segments in channels]
    received = []
    for x, wire, (p, _) in zip(sent, wires, channels, strict=True):
        received.append([wire.decode(message, x) for message in transport.send(wire.encode(x), p)])
    sent, received = lax.optimization_barrier((sent, received))
    shares = [transport.weights(p) for p, _ in channels]
    mixed = [
        _mix(x, wire.quantize(x), messages, share, transport.pool)
        for x, wire, messages, share in zip(sent, wires, received, shares, strict=True)
    ]
    num_sent = sum(count for _, segments in channels for _, count in segments)
    if num_sent == len(pieces[0][1]) - 1:  # every segment has left: the old arrays are not needed any more
        mixed = lax.optimization_barrier(mixed)
        arrays = [jnp.zeros_like(x) for x in arrays]
    for (_, segments), x in zip(channels, mixed, strict=True):
        arrays = _write_segments(arrays, pieces, segments, x)
    return arrays


def _read_segments(arrays: list[Array], pieces: Pieces, segments: Sequence[tuple[Any, int]]) -> Array:
    """Concatenate the parts of all arrays that belong to these segments into one vector."""
    parts = [
        _read_slice(x, *_segment_range(bounds, first, count), d).reshape(-1)
        for first, count in segments
        for x, (d, bounds) in zip(arrays, pieces, strict=True)
    ]
    if len(arrays) == 1:
        return parts[0] if len(parts) == 1 else jnp.concatenate(parts)
    size = sum(part.size for part in parts)
    if size >= 64 * BLOCK and size % BLOCK:  # int8 would copy the vector to pad its last block
        parts.append(jnp.zeros_like(parts[0], shape=-size % BLOCK))
    # XLA:CPU would make an array of each part before it concatenates them; on TPUs filling a vector needs more memory.
    return lax.platform_dependent(*parts, cpu=_concatenate_by_writes, default=lambda *parts: jnp.concatenate(parts))


def _concatenate_by_writes(*parts: Array) -> Array:
    """Concatenate vectors by writing each into a preallocated one."""
    vector, offset = jnp.zeros_like(parts[0], shape=sum(part.size for part in parts)), 0
    for part in parts:
        vector = _write_slice(vector, part, offset, 0)
        offset += part.size
    return vector


def _write_slice(x: Array, part: Array, start: Any, dimension: int) -> Array:
    """Write `part` into `x` at `start` along a dimension, even at a static offset beyond int32."""
    if isinstance(start, int) and start > LARGEST_INDEX:  # JAX would wrap it
        before = lax.slice_in_dim(x, 0, start, axis=dimension)
        after = lax.slice_in_dim(x, start + part.shape[dimension], None, axis=dimension)
        return jnp.concatenate([before, part, after], dimension)
    return lax.dynamic_update_slice_in_dim(x, part, start, dimension)


def _read_slice(x: Array, start: Any, length: int, dimension: int) -> Array:
    """Slice `x` along a dimension, from a static or a traced `start`."""
    if isinstance(start, int):
        return lax.slice_in_dim(x, start, start + length, axis=dimension)
    return lax.dynamic_slice_in_dim(x, start, length, dimension)


def _write_segments(
    arrays: list[Array], pieces: Pieces, segments: Sequence[tuple[Any, int]], vector: Array
) -> list[Array]:
    """Write a vector of concatenated segments back to their places in the arrays."""
    arrays, offset = list(arrays), 0
    for first, count in segments:
        for i, (d, bounds) in enumerate(pieces):
            start, length = _segment_range(bounds, first, count)
            shape = (*arrays[i].shape[:d], length, *arrays[i].shape[d + 1 :])
            part = vector[offset : offset + math.prod(shape)].reshape(shape)
            arrays[i] = _write_slice(arrays[i], part, start, d)
            offset += part.size
    return arrays


def _segment_range(bounds: tuple[int, ...], first: Any, count: int) -> tuple[Any, int]:
    """Return the offset and total length of `count` consecutive segments.

    `first` may be traced only if all segments are equally long.
    """
    if isinstance(first, int):
        return bounds[first], bounds[first + count] - bounds[first]
    return first * bounds[1], count * bounds[1]


def exchange_by_switch(
    arrays: list[Array], pieces: Pieces, row: Array, table: Table, transport: Transport
) -> list[Array]:
    """Average each segment with its peers, choosing its permute by a `lax.switch` at run time."""

    def mix_round(p: int, wire: Wire, x: Array) -> Array:
        if p < 0:
            return x
        own = wire.quantize(x)
        received = [wire.decode(message, x) for message in transport.send(wire.encode(x), p)]
        return _mix(x, own, received, transport.weights(p), transport.pool)

    in_turn = cpu_hosts.InTurn()
    mixed = []
    for s in range(table.shape[1]):
        rounds = np.unique(table[:, s])  # a segment's switch has only the rounds that it ever takes
        wire = transport.make_wire([(s, 1)])
        branches = [partial(mix_round, p, wire) for p in rounds.tolist()]
        part = _read_segments(arrays, pieces, [(s, 1)])
        switch = partial(lax.switch, jnp.searchsorted(rounds.astype(np.int32), row[s]), branches)
        with cpu_hosts.tracing_conditional():
            mixed.append(in_turn(switch, part))
    return _join_segments(arrays, pieces, mixed)


def exchange_by_index(
    arrays: list[Array], pieces: Pieces, row: Array, transport: Transport, may_skip: bool = True
) -> list[Array]:
    """Average segments between workers that one device simulates, by indexing the worker axis.

    A batched `ppermute` would read element by element on a CPU. `may_skip` says whether `row` can hold −1.
    """
    pool, axis = transport.pool, transport.axis

    def mix_segment(segment: Any, part: Array) -> Array:
        wire = transport.make_wire([(segment, 1)])
        message = wire.rounded(part)
        received = read_messages(message, row[segment], pool, axis)
        return average_rounded(part, message, received, row[segment], pool, axis, may_skip, wire.is_narrower(part))

    _, bounds = pieces[0]
    if len(arrays) == 1 and arrays[0].ndim == 1 and len(set(np.diff(bounds))) == 1:  # one kernel for all segments
        mixed = jax.vmap(mix_segment)(jnp.arange(len(row)), arrays[0].reshape(len(row), bounds[1]))
        return [mixed.reshape(-1)]
    return _join_segments(
        arrays, pieces, [mix_segment(s, _read_segments(arrays, pieces, [(s, 1)])) for s in range(len(row))]
    )


def read_messages(message: Rounded, round_: Array, pool: Pool, axis: str) -> list[Rounded]:
    """Read the messages of a simulated worker's peers in this round, by indexing the worker axis."""
    sources = jnp.asarray(pool.receive_from)[jnp.maximum(round_, 0), :, lax.axis_index(axis)]
    everyone = lax.all_gather(message, axis)
    return [jax.tree.map(partial(jnp.take, indices=j, axis=0, mode="clip"), everyone) for j in sources]


def average_rounded(
    x: Array,
    message: Rounded,
    received: list[Rounded],
    round_: Array,
    pool: Pool,
    axis: str,
    may_skip: bool,
    is_rounded: bool,
) -> Array:
    """Average a worker's values with its peers' quantized messages, in a round that is chosen at run time."""
    sent = message.values_like(x) if is_rounded else x
    terms = peer_values = [each.values_like(x) for each in received]
    # XLA copies the average into each leaf's kernel, so constant mixing weights save compile time for every leaf.
    if (pool.share != pool.share[:1, :, :1]).any():
        share = jnp.asarray(pool.share, widened(x.dtype))[jnp.maximum(round_, 0), :, lax.axis_index(axis)]
    else:
        share = pool.share[0, :, 0].tolist()
        if sent is x:  # XLA would turn x / 2 + y / 2 into (x + y) / 2, whose sum can overflow
            terms = [-values for values in peer_values]
            share = [share[0], *(-weight for weight in share[1:])]
    mixed = _restore_equal_values(_weighted_average(x, sent, terms, share), x, sent, peer_values, pool)
    return jnp.where(round_ < 0, x, mixed) if may_skip else mixed


def _join_segments(arrays: list[Array], pieces: Pieces, vectors: list[Array]) -> list[Array]:
    """Rebuild the arrays from one vector per segment."""
    parts: list[list[Array]] = [[] for _ in arrays]
    for s, vector in enumerate(vectors):
        offset = 0
        for i, (d, bounds) in enumerate(pieces):
            shape = (*arrays[i].shape[:d], bounds[s + 1] - bounds[s], *arrays[i].shape[d + 1 :])
            parts[i].append(vector[offset : offset + math.prod(shape)].reshape(shape))
            offset += math.prod(shape)
    return [jnp.concatenate(array_parts, d) for array_parts, (d, _) in zip(parts, pieces, strict=True)]


def is_sent_as_sums(sources: Sequence[int]) -> bool:
    """Return whether a permutation is sent as pairwise all-reduces instead of a `ppermute`.

    That holds for swaps between CPU hosts. Gloo sends the two directions of a permute one after the other, and those
    of an all-reduce at once.
    """
    return cpu_hosts.may_swap_by_sum() and all(j != i and sources[j] == i for i, j in enumerate(sources))


def permute(message: Array, axis: str, sources: list[int], token: Array | None = None) -> Array:
    """Send a message so that worker i receives that of worker `sources[i]`; with a `token`, beside the gradient."""
    # Include workers that send to themselves: vmap refuses partial permutations, and on GPUs partial ones can hang.
    pairs = [(j, i) for i, j in enumerate(sources)]
    # The swap cannot bitcast complex numbers to integers, and JAX has no grouped `psum` under `check_vma=True`.
    if not is_sent_as_sums(sources) or jnp.iscomplexobj(message) or checks_types(axis):
        return gpus.send_early(lambda x: lax.ppermute(x, axis, pairs), message, token)

    def swap(x: Array, token: Array | None) -> Array:
        # Unsigned integers wrap around, so the pair's sum without one's own bits is exactly the other's bits.
        bits = lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
        sum_pairs = partial(lax.psum, axis_name=axis, axis_index_groups=[[j, i] for j, i in pairs if j < i])
        both = gpus.send_early(sum_pairs, bits, token)
        return lax.bitcast_convert_type(both - bits, x.dtype)

    if not jnp.issubdtype(message.dtype, jnp.floating):
        return swap(message, token)
    differentiable = jax.custom_jvp(swap)
    differentiable.defjvps(lambda tangent, *_: lax.ppermute(tangent, axis, pairs), None)
    return differentiable(message, token)


def _mix(x: Array, sent: Array, received: list[Array], share: Sequence[Any], pool: Pool) -> Array:
    """Average a worker's values with those of its peers, leaving values on which all agree unchanged."""
    return _restore_equal_values(_weighted_average(x, sent, received, share), x, sent, received, pool)


def _restore_equal_values(mixed: Array, x: Array, sent: Array, received: list[Array], pool: Pool) -> Array:
    """Restore `x` wherever all peers sent what this worker sent. Rounding would let frozen weights drift."""
    adds_exact_halves = (sent is x or sent.dtype.itemsize == 2) and np.isin(pool.share, (0, 0.5, 1)).all()
    if adds_exact_halves or not received or not pool.keeps_agreement:
        return mixed
    is_agreed = reduce(jnp.logical_and, [message == sent for message in received])
    return _select_value(is_agreed, x, mixed)


@jax.custom_jvp
def _select_value(condition: Array, x: Any, mixed: Array) -> Array:
    """Select like `jnp.where`, but always with the derivative of `mixed`.

    The average depends on the peers even where their values are equal, so gradients must still reach them.
    """
    return jnp.where(condition, x, mixed)


_select_value.defjvp(lambda primals, tangents: (_select_value(*primals), tangents[2]))


def _weighted_average(x: Array, sent: Array, received: list[Array], share: Sequence[Any] | Array) -> Array:
    """Compute the weighted average of a worker's values and its peers' messages.

    x_i <- share[0] x_i + Σ_k share[1 + k] x_j, in float32 at least, returned in the dtype of `x`.

    Where messages are rounded to Q(x), a worker subtracts what it *sent*, not what it holds:
    x_i − (1 − share[0]) Q(x_i) + Σ_k share[1 + k] Q(x_j). The sum over i is then exact for any Q.
    """
    wide = widened(x.dtype)
    own = x.astype(wide)
    mixed = _scale(share[0], own) if sent is x else own - _scale(1 - share[0], sent.astype(wide))
    for message, weight in zip(received, share[1:], strict=bool(x.size)):
        mixed = mixed + _scale(weight, message.astype(wide))
    if sent is not x:
        # If only one side was rounded up, the result may exceed the largest number of the dtype.
        largest = jnp.asarray(jnp.finfo(x.dtype).max, wide)
        mixed = jnp.where(jnp.isfinite(x), jnp.clip(mixed, -largest, largest), mixed)
    return mixed.astype(x.dtype)


def _active_peers(pool: Pool, p: int) -> list[int]:
    """Return the indices of the peers to which any worker gives a nonzero weight in round `p`."""
    return np.flatnonzero(pool.share[p, 1:].any(-1)).tolist()


def _scale(share: Any, x: Array) -> Array:
    """Multiply `x` by a mixing weight. A weight of 0 gives 0 even for the NaN of an unused message."""
    if isinstance(share, float) and share:
        return jnp.asarray(share, x.dtype) * x
    share = jnp.asarray(share, x.dtype)
    return jnp.where(share == 0, 0, share * x)
