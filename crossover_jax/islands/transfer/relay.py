"""Scatters arrays from the first host's memory to all devices of an island, and gathers them back."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.transfer.hosts import Hosts


class Relay:
    """Scatters and gathers arrays `[devices, ...]` with one row per device. `sharding` is None for a single device.

    With several hosts, the first host's n-th device passes on the rows of every host's n-th device. All hosts must then
    call `scatter`, `pass_on` and `gather` in the same order.
    """

    def __init__(self, hosts: Hosts, sharding: NamedSharding | None):
        self._hosts = hosts
        self._sharding = sharding
        self._devices: list[Any] = list(sharding.mesh.devices.flat) if sharding else []
        if hosts.count > 1:
            by_host = sorted(self._devices, key=lambda device: device.process_index)
            self._mesh = Mesh(np.reshape(by_host, (hosts.count, -1)).T, ("local", "host"))
            self._on_grid = NamedSharding(self._mesh, P(("local", "host")))
            # The rows that pass through each of this host's devices.
            self._passing = {
                column[jax.process_index()]: [self._devices.index(device) for device in column]
                for column in self._mesh.devices
            }

    def scatter(self, tree: PyTree) -> PyTree:
        """Scatter the first host's numpy arrays over all devices. Other hosts pass dummies of equal shape and dtype."""
        return self.pass_on(self.upload(tree)) if self._sharding else tree

    def upload(self, tree: PyTree) -> PyTree:
        """Put arrays on this host's devices, for `pass_on`.

        On the first host this launches no program, so any thread may call it there.
        """
        if self._hosts.count == 1:
            return jax.device_put(tree, self._sharding)
        return jax.tree.map(self._upload_array, tree)

    def pass_on(self, uploaded: PyTree) -> PyTree:
        """Send each uploaded row from the first host's devices to the device that it belongs to."""
        if self._hosts.count == 1:
            return uploaded
        with jax.set_mesh(self._mesh):
            tree = self._hosts.in_order(_scatterer(self._mesh)(uploaded))
        return jax.tree.map(lambda array: _reinterpret_sharding(array, self._sharding), tree)

    def gather(self, array: jax.Array) -> jax.Array:
        """Start gathering an array on the first host's devices. Pass the result to `rows` to read it."""
        if self._hosts.count > 1:
            with jax.set_mesh(self._mesh):
                array = self._hosts.in_order(_gatherer(self._mesh)(_reinterpret_sharding(array, self._on_grid)))
        return array

    def rows(self, gathered: jax.Array) -> list[np.ndarray]:
        """Copy a gathered array to the host, a row for each device. No program runs, so any thread may call this."""
        if self._sharding is None:
            return list(np.asarray(gathered))
        shards = {shard.device: shard.data for shard in gathered.addressable_shards}
        for shard in shards.values():
            shard.copy_to_host_async()
        if self._hosts.count == 1:
            return [np.asarray(shards[device])[0] for device in self._devices]
        rows = {}
        for device, numbers in self._passing.items():
            rows.update(zip(numbers, np.asarray(shards[device]), strict=True))
        return [rows[number] for number in range(len(rows))]

    def _upload_array(self, array: np.ndarray) -> jax.Array:
        """Build a global array with all rows on the first host's devices, and zeros on the others."""
        shards = []
        for device, numbers in self._passing.items():
            if self._hosts.is_first:
                shards.append(jax.device_put(array[numbers], device))
            else:
                with jax.set_mesh(Mesh([device], ("device",))):  # the caller may have set a mesh of all hosts
                    zeros = jnp.zeros((len(numbers), *array.shape[1:]), array.dtype)
                shards.append(zeros.addressable_data(0))
        shape = (self._hosts.count * len(array), *array.shape[1:])
        return jax.make_array_from_single_device_arrays(shape, self._on_grid, shards)


def _reinterpret_sharding(array: jax.Array, sharding: Any) -> jax.Array:
    """Give an array another sharding without moving data: each device keeps its row, under a new index."""
    return jax.make_array_from_single_device_arrays(array.shape, sharding, [x.data for x in array.addressable_shards])


@functools.lru_cache(16)
def _scatterer(mesh: Mesh) -> jax.stages.Wrapped:
    """Build the jitted all-to-all that sends each host its rows from the first host."""

    def scatter(tree: PyTree) -> PyTree:
        return jax.tree.map(lambda rows: lax.all_to_all(rows, "host", 0, 0, tiled=True)[:1], tree)

    return jax.jit(jax.shard_map(scatter, mesh=mesh, in_specs=P(mesh.axis_names), out_specs=P(mesh.axis_names)))


@functools.lru_cache(16)
def _gatherer(mesh: Mesh) -> jax.stages.Wrapped:
    """Build the jitted all-gather of rows across hosts."""
    gather = functools.partial(lax.all_gather, axis_name="host", tiled=True)
    return jax.jit(jax.shard_map(gather, mesh=mesh, in_specs=P(mesh.axis_names), out_specs=P("local"), check_vma=False))
