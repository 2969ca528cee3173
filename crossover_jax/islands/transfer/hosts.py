"""Collectives between the hosts of one island: broadcasting the first host's decisions, and gathering arrays.

With a single host, no method communicates.
"""

import json
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from jaxtyping import Array

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.transfer import boxes

HEAD_BYTES = 16384  # the size to which JSON messages are padded, since a collective needs equal shapes on all hosts
PART_BYTES = 1 << 28  # the most bytes of a body that are broadcast through the devices at once


class StepDecision(NamedTuple):
    """The first host's decisions for a step. All hosts must act on them together, or their programs deadlock."""

    total: float  # the run's sample count
    is_away: bool = False  # the island was stopped for too long
    of_state: tuple[int, int] = (0, 0)  # the pieces of the state that a peer waits for: (first index, bytes)
    of_params: tuple[int, int] = (0, 0)  # the same for the parameters
    branch: int = 0  # the id of the state's training history; see `Lineage`


class Hosts:
    """The processes of this island's own `jax.distributed`, or the only process without it.

    A segment, the slice of the parameters in one gossip exchange, has one row per device. Each host exchanges the rows
    of its own devices with the host of the same index in another island. Hosts never wait for the network, but they run
    the same programs at the same steps: a host that has received nothing adds zeros.

    Raises `ValueError` if there are several hosts and `like` does not lie on a mesh of all devices.
    """

    def __init__(self, like: PyTree):
        self.index, self.count = jax.process_index(), jax.process_count()
        self.rows, self.own, self._is_cpu = 1, [0], False  # `own` has the indices of this host's rows
        self.along: Any = None  # the sharding that puts one row on each device
        self._last_decision: Any = None
        self._last_union: Any = None
        if self.count > 1:
            mesh = _find_global_mesh(like)
            self._is_cpu = mesh.devices.flat[0].platform == "cpu"
            self.rows = mesh.size
            self.along, replicated = NamedSharding(mesh, P(mesh.axis_names)), NamedSharding(mesh, P())
            indices = self.along.devices_indices_map((self.rows,))
            starts = {device: row.start or 0 for device, (row,) in indices.items()}
            self.own = sorted(row for device, row in starts.items() if device.process_index == jax.process_index())
            self._first_row = min(row for device, row in starts.items() if device.process_index == 0)
            # Hosts are numbered by their rows: two TPU slices may number the processes along their rings differently.
            self._processes = list(dict.fromkeys([0, *(device.process_index for device in mesh.devices.flat)]))
            self.index = self._processes.index(jax.process_index())
            self._replicated = jax.jit(lambda x: x, out_shardings=replicated)
            self._broadcast_first_row = jax.jit(lambda words: words[self._first_row], out_shardings=replicated)
            self._any = jax.jit(lambda marks: marks.max(0), out_shardings=replicated)

    @property
    def is_first(self) -> bool:
        """Whether this is the island's first host, which decides for all and represents them to peers."""
        return self.index == 0

    # Rows

    def own_rows(self, array: Array) -> np.ndarray:
        """Return this host's shards of an array `[devices, ...]` as one flat numpy array."""
        if self.count == 1:
            return np.asarray(array)
        shards = sorted(array.addressable_shards, key=lambda shard: shard.index[0].start or 0)
        return np.concatenate([np.asarray(shard.data) for shard in shards]).reshape(-1)

    def with_rows(self, own: np.ndarray) -> Any:
        """Assemble a global array `[rows, ...]` from each host's `own` rows. With one host, return `own` itself."""
        if self.count == 1:
            return own
        parts = own.reshape(len(self.own), -1)

        def part(index: Any) -> np.ndarray:
            return parts[self.own.index(index[0].start or 0)][None]

        return jax.make_array_from_callback((self.rows, parts.shape[1]), self.along, part, dtype=parts.dtype)

    def copy_to_host(self, arrays: Iterable[Any], *, is_for_all: bool = True) -> list[np.ndarray]:
        """Copy arrays into every host's memory, or only the first's while the others get zeros. All must call this."""
        is_kept = is_for_all or self.is_first
        return [
            self._gather_to_host(x, is_kept) if _is_sharded_across_hosts(x) else np.array(self.in_order(x), order="C")
            for x in arrays
        ]

    def _gather_to_host(self, array: jax.Array, is_kept: bool) -> np.ndarray:
        """Gather a multi-host array into host memory slice by slice: a device may lack the room for a whole leaf."""
        whole = np.zeros(array.shape, array.dtype)  # the system allocates these zeros only when they are written
        for (box,) in boxes.split_into_messages([[0]], [array.shape]):
            part = self.in_order(boxes.read_box(array, box))
            part = jax.block_until_ready(self._replicated(part) if _is_sharded_across_hosts(part) else part)
            if is_kept:
                whole[box.slices] = part
        return whole

    def in_order(self, tree: PyTree) -> PyTree:
        """Return `tree`, after waiting until it is computed if the island has several CPU hosts.

        CPU devices run independent programs at the same time, and their collectives would get mixed up.
        """
        return jax.block_until_ready(tree) if self._is_cpu else tree

    # Broadcasts and reductions across hosts

    def agree(self, decision: StepDecision) -> StepDecision:
        """Broadcast the first host's decision without blocking: return that of the previous call, if there was one.

        With a single host, return the given one.
        """
        if self.count == 1:
            return decision
        previous = self._last_decision
        fields = [decision.total, decision.is_away, *decision.of_state, *decision.of_params, decision.branch]
        own = np.array(fields, np.float64).view(np.uint32)  # JAX would round float64
        self._last_decision = self.in_order(self._broadcast_first_row(self.with_rows(np.tile(own, len(self.own)))))
        words = np.asarray(
            self._last_decision if previous is None else previous
        )  # the first call after `broadcast` has no previous one
        total, *rest = words.view(np.float64).tolist()
        is_away, *orders, branch = map(int, rest)
        return StepDecision(total, bool(is_away), (orders[0], orders[1]), (orders[2], orders[3]), branch)

    def union(self, numbers: Collection[int], count: int) -> set[int]:
        """Return the union of all hosts' `numbers` below `count` from the previous call; with one host, `numbers`."""
        if self.count == 1:
            return set(numbers)
        marked = self._last_union
        own = np.isin(np.arange(count), list(numbers)).astype(np.uint8)
        self._last_union = self.in_order(self._any(self.with_rows(np.tile(own, len(self.own)))))
        return set() if marked is None else set(np.flatnonzero(np.asarray(marked)).tolist())

    def broadcast(self, head: dict[str, Any], body: bytes | bytearray | memoryview = b"") -> tuple[dict, np.ndarray]:
        """Broadcast the first host's JSON `head`, and its `body` of `head["body"]` bytes. All hosts wait for it."""
        if self.count == 1:
            return head, np.frombuffer(body, np.uint8)
        self._last_decision = None  # discard a pending decision, which may be from before a new join
        padded = _pad_with_zeros(json.dumps(head).encode() + b"\0", HEAD_BYTES)
        message = multihost_utils.broadcast_one_to_all(padded, is_source=self.is_first)
        head = _decode_padded_json(message)
        received = _pad_with_zeros(body, head.get("body", 0))
        for start in range(0, received.size, PART_BYTES):
            part = received[start : start + PART_BYTES]
            part[:] = multihost_utils.broadcast_one_to_all(part, is_source=self.is_first)
        return head, received

    def gather(self, message: str) -> list[str]:
        """All-gather one string from each host, in the order of the hosts. All hosts wait for it."""
        if self.count == 1:
            return [message]
        own = _pad_with_zeros(json.dumps(message).encode() + b"\0", HEAD_BYTES)
        return [
            _decode_padded_json(each) for each in np.asarray(multihost_utils.process_allgather(own))[self._processes]
        ]


def _is_sharded_across_hosts(array: Any) -> bool:
    return isinstance(array, jax.Array) and not (array.is_fully_addressable or array.is_fully_replicated)


def _decode_padded_json(message: Any) -> Any:
    return json.loads(np.asarray(message, np.uint8).tobytes().split(b"\0", 1)[0])


def _pad_with_zeros(message: bytes | bytearray | memoryview, length: int) -> np.ndarray:
    whole = np.zeros(length, np.uint8)
    whole[: len(message)] = np.frombuffer(message, np.uint8)
    return whole


def _find_global_mesh(like: PyTree) -> Any:
    for leaf in jax.tree.leaves(like):
        sharding = getattr(leaf, "sharding", None)
        if isinstance(sharding, NamedSharding) and sharding.mesh.size == jax.device_count():
            return sharding.mesh
    raise ValueError(
        f"`like` must lie on one mesh of all {jax.device_count()} devices of this island's {jax.process_count()} "
        "processes, as a tree of arrays or shapes with a `NamedSharding`, and no leaf of it does."
    )
