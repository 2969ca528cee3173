"""Traces, from shapes, the jitted functions that an island runs between steps, so their memory can be measured.

These perform DiLoCo's outer steps or gossip, and copy the state to an island that joins. A box is the slice of a leaf
that one message carries.
"""

from collections.abc import Iterator

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree, travels
from crossover_jax.islands.gossip import coding
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.outer.programs import cached_programs
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.parameters import named_sharding
from crossover_jax.trainer.planning.island_sizes import IslandSizes

Leaves = list[jax.ShapeDtypeStruct]
Named = Iterator[tuple[str, jax.stages.Traced]]


def island_programs(island: IslandSizes, params: PyTree, mesh: Mesh) -> Named:
    """Yield the name and trace of each jitted function that an island runs between training steps.

    Programs that differ only in the leaves that they touch share a name.
    """
    # Without a mesh, a program that takes no parameter would be compiled for this machine's own device.
    replicated = NamedSharding(mesh, P())
    params = jax.tree.map(lambda leaf: leaf.update(sharding=named_sharding(leaf) or replicated), params)
    leaves = list(filter(travels, jax.tree.leaves(params)))
    if island.outer:
        shardings = tuple(leaf.sharding for leaf in leaves)
        programs = cached_programs(island.outer.segmentation, island.outer.settings, shardings)
        yield from programs.traced(leaves, donate=True).items()
    else:
        yield from _trace_gossip(Payload(params, island.exchange["cut"], island.exchange["wire"]), leaves, island)
    yield from _trace_joins(leaves)


def _trace_gossip(payload: Payload, leaves: Leaves, island: IslandSizes) -> Named:
    """Trace the programs that encode gossip messages and add received ones to the parameters."""
    shardings = tuple(leaf.sharding for leaf in leaves)
    references = [leaf if island.has_reference else None for leaf in leaves]
    # A large model has one program for each kind of segment. A small one has a single program for all segments.
    programs = [(payload.vectors[k],) for k in payload.kinds()] if payload.is_large else [tuple(payload.vectors)]
    for program in programs:
        first_boxes = [box for vector in program[0] for box in vector.boxes]
        shift = first_boxes[0].start if payload.is_large and len(first_boxes) == 1 else None
        bits = [tuple(vector.bits for vector in segment) for segment in program]
        fractions = np.zeros(len(bits), np.float32)
        yield "pack", coding.packer(program, shardings, shardings, None).trace(leaves, references, shift)
        yield "add", coding.adder(program, shardings, True).trace(leaves, bits, bits, fractions, shift)


def _trace_joins(leaves: Leaves) -> Named:
    """Trace the programs that copy large arrays piece by piece to a joining island.

    The optimizer's moments need no further programs, because they are sharded like their parameters.
    """
    for leaf in dict.fromkeys(leaves):
        if leaf.size > boxes.LARGEST_MESSAGE:
            (box,), *_ = boxes.split_into_messages([[0]], [leaf.shape])
            piece = jax.ShapeDtypeStruct(box.shape, leaf.dtype)
            yield "read_piece", boxes.reader.trace(leaf, box.start, box.shape, leaf.sharding)
            yield "write_piece", boxes.writer(leaf.sharding).trace(leaf, box.start, piece)
