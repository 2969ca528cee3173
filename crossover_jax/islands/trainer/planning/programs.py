"""Compiles an island's programs from shapes, also those between its steps, and reports their memory.

The latter perform DiLoCo's outer steps or gossip, and copy the state to an island that joins.
A box is the slice of a leaf that one message carries.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree, travels
from crossover_jax.islands.gossip import coding
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.outer.programs import cached_programs
from crossover_jax.islands.trainer.planning.sizes import IslandSizes
from crossover_jax.islands.trainer.program import single_island_config
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.parameters import named_sharding
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.evaluate import make_evaluator
from crossover_jax.trainer.core.optimizers import optimizer_at
from crossover_jax.trainer.hardware.memory import bytes_per_chip, total_bytes
from crossover_jax.trainer.planning.programs import AbstractRun, translate_memory_errors
from crossover_jax.trainer.task import Task

Leaves = list[jax.ShapeDtypeStruct]
Named = Iterator[tuple[str, jax.stages.Traced]]


class AbstractIsland(AbstractRun):
    """The programs of one island of the run that `config` describes."""

    def __init__(self, config: Plan, task: Task, devices: Sequence[jax.Device], *, num_steps: int):
        optimizer = optimizer_at(config, config.schedule.learning_rate, task.roles)
        super().__init__(single_island_config(config), task, devices, num_steps=num_steps, optimizer=optimizer)
        self.evaluator = make_evaluator(
            config, self.program, self.workers, task.eval_data, frozen=self.frozen, each=False
        )

    def compile_island(self, island: IslandSizes) -> dict[str, Any]:
        """Return the memory of a worker's phases, and of synchronizing, saving and ending, with all buffers."""
        phases = self.compile_phases()
        is_offloaded = island.is_offloaded(max(stats["total_bytes_per_chip"] for stats in phases.values()))
        began = time.perf_counter()
        temporaries: dict[str, int] = {}
        extra_bytes = 0
        for name, traced in island_programs(island, self.state.params, self.mesh):
            with translate_memory_errors():
                memory = traced.lower().compile().memory_analysis()
            assert memory is not None
            temporaries[name] = max(temporaries.get(name, 0), memory.temp_size_in_bytes)
            extra_bytes = max(extra_bytes, total_bytes(memory) - memory.argument_size_in_bytes)
        between_steps = bytes_per_chip((self.state, self.frozen)) + extra_bytes
        parameter_bytes = bytes_per_chip(self.state.params)
        phases = phases | {
            "synchronization": {
                "compile_seconds": time.perf_counter() - began,
                "temporary_bytes_per_chip": max(temporaries.values()),
                "programs": temporaries,
                "total_bytes_per_chip": between_steps + 2 * island.packed_bytes,  # sent and received messages
            },
            "save": {"total_bytes_per_chip": between_steps + island.saving_bytes(parameter_bytes)},
            "end": {"total_bytes_per_chip": between_steps + island.ending_bytes(parameter_bytes)},
        }
        for stats in phases.values():
            stats["total_bytes_per_chip"] += island.device_bytes(parameter_bytes, is_offloaded=is_offloaded)
        return phases | {"is_offloaded": is_offloaded}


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
