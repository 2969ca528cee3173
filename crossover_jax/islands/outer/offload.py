"""Keeps the outer state on the devices or, if these are full, offloads it to host memory between its uses."""

import logging
from collections.abc import Callable, Collection, Iterator
from typing import Any, Generic, TypeVar

import jax
import numpy as np

from crossover_jax._base.memory_stats import peak_bytes

log = logging.getLogger("crossover_jax.islands")
OBSERVED_STEPS = 3  # training steps after which peak device memory is taken as known
HEADROOM = 1.25  # the free memory needed, as a multiple of the state's size, to allow for segments in flight
USABLE_FRACTION = 0.9  # the usable fraction of a device's memory
Tree = TypeVar("Tree")


class _HostShards:
    """A copy, in host memory, of this host's shards of an array."""

    def __init__(self, array: jax.Array):
        self._shape = array.shape
        self._sharding = array.sharding if array.committed else None
        self._shards = {shard.device: _to_numpy(shard) for shard in array.addressable_shards}
        self.bytes_per_device = next(iter(self._shards.values())).nbytes

    def on_devices(self) -> jax.Array:
        """Put the offloaded shards back on their devices, as one array."""
        if self._sharding is None:
            return jax.device_put(*self._shards.values())
        shards = [jax.device_put(values, device) for device, values in self._shards.items()]
        return jax.make_array_from_single_device_arrays(self._shape, self._sharding, shards)


class OffloadedTrees(Generic[Tree]):
    """Holds a pytree of arrays for each segment of the model, on the devices or offloaded to host memory.

    If `is_offloaded` is None, the arrays stay on the host until the first steps have shown that they fit on the
    devices. Transfers involve no collective, so each host decides for itself.
    """

    def __init__(self, is_offloaded: bool | None):
        self._trees: dict[int, Any] = {}
        self._is_undecided = is_offloaded is None and bool(_free_bytes())  # a CPU's memory is the host's
        self._is_offloaded = self._is_undecided or bool(is_offloaded)
        self._num_steps = 0
        self._on_devices: set[int] = set()  # segments that have yet to be offloaded

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(self._trees))

    def __len__(self) -> int:
        return len(self._trees)

    def __getitem__(self, segment: int) -> Tree:
        return self.load(segment, lambda tree: tree)

    def __setitem__(self, segment: int, tree: Tree) -> None:
        self._trees[segment] = tree
        if self._is_offloaded:
            self._on_devices.add(segment)
            jax.copy_to_host_async(tree)  # overlaps the transfer of all shards with the next step

    def get(self, segment: int) -> Tree | None:
        """Return a segment's arrays on the devices, or None if there are none."""
        return self[segment] if segment in self._trees else None

    def load(self, segment: int, select: Callable[[Tree], Any]) -> Any:
        """Return the arrays that `select` picks from a segment's tree, on the devices."""
        tree = select(self._trees[segment])
        return jax.tree.map(_on_devices, tree) if self._is_offloaded else tree

    def share(self, segment: int, other: "OffloadedTrees", select: Callable[[Any], Tree]) -> None:
        """Store the arrays that `select` picks from another instance's segment, without copying them."""
        self._is_offloaded |= other._is_offloaded
        self[segment] = select(other._trees[segment])

    def keep_only(self, segments: Collection[int]) -> None:
        """Free the arrays of all other segments."""
        self._trees = {segment: tree for segment, tree in self._trees.items() if segment in segments}
        self._on_devices.intersection_update(segments)

    def clear(self) -> None:
        self.keep_only(())

    def offload_recent(self, *, may_return: bool = False) -> None:
        """Offload the arrays that were set since the last call. With `may_return`, count a training step."""
        while self._on_devices:
            segment = self._on_devices.pop()
            self._trees[segment] = jax.tree.map(_move_to_host, self._trees[segment])
        self._num_steps += may_return
        if self._is_undecided and self._num_steps >= OBSERVED_STEPS:
            self._decide_offloading()

    def _decide_offloading(self) -> None:
        """Move the state to the devices for good if they have room, or else warn that it stays offloaded."""
        self._is_undecided = False
        needed = sum(shards.bytes_per_device for shards in jax.tree.leaves(self._trees))
        if HEADROOM * needed <= min(_free_bytes()):
            self._trees = jax.tree.map(_on_devices, self._trees)
            self._is_offloaded = False
        else:
            sentence = (
                "the outer state rests in the host's memory: no device has room for its %.1f GiB. Steps are slower."
            )
            log.warning(sentence, needed / 2**30)


def _to_numpy(shard: jax.Shard) -> np.ndarray:
    """Copy a shard to the host. On a CPU, a view would keep the device's array alive."""
    return np.array(shard.data) if shard.device.platform == "cpu" else np.asarray(shard.data)


def _move_to_host(array: Any) -> Any:
    return _HostShards(array) if isinstance(array, jax.Array) else array


def _on_devices(array: Any) -> jax.Array:
    """Return an array on the devices, whether or not it was offloaded."""
    return array.on_devices() if isinstance(array, _HostShards) else array


def _free_bytes() -> list[float]:
    """Return the free memory of each local accelerator at its peak usage so far."""
    statistics = [device.memory_stats() or {} for device in jax.local_devices()]
    return [USABLE_FRACTION * x["bytes_limit"] - peak_bytes(x) for x in statistics if "bytes_limit" in x]
