"""Computes gossip between workers in one process, on one device or on devices that several workers share.

This fast path gives the same values as `lowering`. Within one process, the cost is the number of passes over memory and
not the size of messages. So it works on *runs*: a run is the part of one leaf that lies in one segment.

With floating-point messages, each run is averaged directly, without packing. With int8 or int4, the runs are packed
once for all rounds, and padded so that no two share a quantization block. No round then has to handle leaf boundaries.
"""

import itertools
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from crossover_jax._base.axes import are_devices_shared, is_simulated
from crossover_jax.backends.cpu_forms import LARGEST_INDEX, concatenate, materialize, unpack
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.lowering import average_rounded, permute, read_messages, row_at, traced_channels
from crossover_jax.exchange.wire import BLOCK, Wire
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.tables import Table

SMALLEST_MEAN_LEAF = 4 * BLOCK  # below this mean leaf size, padding and extra kernels cost more than packing


class Run(NamedTuple):
    """The part of one leaf that lies in one segment."""

    leaf: int
    start: int  # in the flat leaf
    size: int
    segment: int
    lane: int  # its offset in its first quantization block


def is_applicable(leaves: Sequence[Array], cut: Cut, wire: Wire, axis: str, is_channels: bool) -> bool:
    """Return whether the fast path for workers in one process can, and should, exchange these leaves."""
    size = sum(leaf.size for leaf in leaves)
    if cut.by_rows or not SMALLEST_MEAN_LEAF * len(leaves) <= size <= LARGEST_INDEX // 2:
        return False
    has_blocks = [wire.has_blocks(leaf) for leaf in leaves if leaf.size]
    if not any(has_blocks):
        return is_simulated(axis)
    is_in_one_process = is_simulated(axis) or (are_devices_shared() and jax.process_count() == 1 and is_channels)
    return is_in_one_process and cut.is_equal and all(has_blocks)


def exchange(
    pool: Pool, cut: Cut, table: Table, wire: Wire, axis: str, names: list[str], leaves: list[Array], steps: list[Array]
) -> list[Array]:
    """Apply one gossip round for each of `steps` to the leaves of workers in one process."""
    may_skip = bool(table.min() < 0)

    def mix(x: Array, round_: Array) -> Array:
        message = wire.rounded(x)
        received = read_messages(message, round_, pool, axis)
        return average_rounded(x, message, received, round_, pool, axis, may_skip, wire.is_narrower(x))

    def mix_segments(segments: Array, step: Array) -> Array:
        if is_simulated(axis):
            return jax.vmap(mix)(segments, row_at(table, step))
        messages = jax.vmap(wire.rounded)(segments)
        peers = range(pool.receive_from.shape[1])
        received = [jax.tree.map(partial(_receive_segments, table, step, pool, peer, axis), messages) for peer in peers]
        average = partial(average_rounded, pool=pool, axis=axis, may_skip=may_skip, is_rounded=True)
        return jax.vmap(average)(segments, messages, received, row_at(table, step))

    leaves = list(leaves)
    for packing in cut.packings(names, leaves, is_part=True):
        runs = _find_runs({i: leaves[i].size for i in packing.leaves}, packing.bounds)
        parts = [leaves[run.leaf].reshape(-1)[run.start : run.start + run.size] for run in runs]
        if runs and wire.has_blocks(parts[0]):
            segments, sizes = _pack_in_own_blocks(parts, runs, cut.num_segments)
            for step in steps:
                segments = mix_segments(segments, step)
            parts = unpack(segments.reshape(-1), [(size,) for size in sizes])[1::2]  # drop the paddings
        else:
            for row in (row_at(table, step) for step in steps):
                parts = [mix(part, row[run.segment]) for part, run in zip(parts, runs, strict=True)]
        for i, leaf_runs in itertools.groupby(zip(runs, parts, strict=True), key=lambda pair: pair[0].leaf):
            leaves[i] = jnp.concatenate([part for _, part in leaf_runs]).reshape(leaves[i].shape)
    return leaves


def _find_runs(leaf_sizes: dict[int, int], bounds: tuple[int, ...]) -> list[Run]:
    """Split the concatenated leaves at the segments' bounds, and return where each piece lies."""
    runs, leaf_start = [], 0
    for leaf, size in leaf_sizes.items():
        for segment, (first, last) in enumerate(itertools.pairwise(bounds)):
            start, end = max(first, leaf_start), min(last, leaf_start + size)
            if start < end:
                runs.append(Run(leaf, start - leaf_start, end - start, segment, (start - first) % BLOCK))
        leaf_start += size
    return runs


def _pack_in_own_blocks(parts: list[Array], runs: list[Run], num_segments: int) -> tuple[Array, list[int]]:
    """Pack pieces of leaves as `[segments, length]`, padded so that no two share a quantization block.

    Also returns the sizes of the paddings and the pieces, alternately.
    """
    num_blocks, offsets = [0] * num_segments, []
    for run in runs:
        offsets.append(num_blocks[run.segment] * BLOCK + run.lane)
        num_blocks[run.segment] += -(-(run.lane + run.size) // BLOCK)
    segment_length = max(num_blocks) * BLOCK
    sizes, end = [], 0
    for run, offset in zip(runs, offsets, strict=True):
        sizes += [run.segment * segment_length + offset - end, run.size]
        end += sizes[-2] + run.size
    sizes.append(num_segments * segment_length - end)
    pieces = [parts[i // 2] if i % 2 else jnp.zeros(size, parts[0].dtype) for i, size in enumerate(sizes) if size]
    return concatenate(pieces).reshape(num_segments, segment_length), sizes


def _receive_segments(table: Table, step: Array, pool: Pool, peer: int, axis: str, messages: Array) -> Array:
    """Permute each segment along its round of this step, and return what arrives, `[segments, ...]`.

    A segment that is not sent gets an arbitrary message.
    """
    channels = [(p, jnp.stack([segment for segment, _ in segments])) for p, segments in traced_channels(table, step)]
    arrived = [permute(messages[sent], axis, pool.receive_from[p, peer].tolist()) for p, sent in channels]
    order = jnp.concatenate([sent for _, sent in channels])
    indices = jnp.zeros(len(messages), jnp.int32).at[order].set(np.arange(len(order), dtype=np.int32))
    return jnp.take(materialize(jnp.concatenate, arrived), indices, axis=0, mode="clip")
