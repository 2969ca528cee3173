"""Rows, one for each device of an island, on their way from its first host's memory and back."""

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
    """For arrays `[devices, ...]` that lie as `sharding` says; None stands for a single device.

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
        """The first host's numpy arrays, on the devices. Other hosts pass any of the same shapes and dtypes."""
        return self.pass_on(self.upload(tree)) if self._sharding else tree

    def upload(self, tree: PyTree) -> PyTree:
        """The first half of `scatter`. On the first host it starts no program, so any thread may call it."""
        if self._hosts.count == 1:
            return jax.device_put(tree, self._sharding)
        return jax.tree.map(self._on_own_devices, tree)

    def pass_on(self, uploaded: PyTree) -> PyTree:
        """The second half."""
        if self._hosts.count == 1:
            return uploaded
        with jax.set_mesh(self._mesh):
            tree = self._hosts.in_order(_scatterer(self._mesh)(uploaded))
        return jax.tree.map(lambda array: _relabelled(array, self._sharding), tree)

    def gather(self, array: jax.Array) -> jax.Array:
        """Begin to bring an array to the first host, which reads it by `rows`."""
        if self._hosts.count > 1:
            with jax.set_mesh(self._mesh):
                array = self._hosts.in_order(_gatherer(self._mesh)(_relabelled(array, self._on_grid)))
        return array

    def rows(self, gathered: jax.Array) -> list[np.ndarray]:
        """Waits for the devices, but starts no program on them. So any thread may call it."""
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

    def _on_own_devices(self, array: np.ndarray) -> jax.Array:
        shards = []
        for device, numbers in self._passing.items():
            if self._hosts.is_first:
                shards.append(jax.device_put(array[numbers], device))
            else:
                with jax.set_mesh(Mesh([device], ("device",))):  # the caller may have set one of all hosts
                    zeros = jnp.zeros((len(numbers), *array.shape[1:]), array.dtype)
                shards.append(zeros.addressable_data(0))
        shape = (self._hosts.count * len(array), *array.shape[1:])
        return jax.make_array_from_single_device_arrays(shape, self._on_grid, shards)


def _relabelled(array: jax.Array, sharding: Any) -> jax.Array:
    """Each device keeps its row, under the number that this sharding gives it."""
    return jax.make_array_from_single_device_arrays(array.shape, sharding, [x.data for x in array.addressable_shards])


@functools.lru_cache(16)
def _scatterer(mesh: Mesh) -> jax.stages.Wrapped:
    def scatter(tree: PyTree) -> PyTree:
        return jax.tree.map(lambda rows: lax.all_to_all(rows, "host", 0, 0, tiled=True)[:1], tree)

    return jax.jit(jax.shard_map(scatter, mesh=mesh, in_specs=P(mesh.axis_names), out_specs=P(mesh.axis_names)))


@functools.lru_cache(16)
def _gatherer(mesh: Mesh) -> jax.stages.Wrapped:
    gather = functools.partial(lax.all_gather, axis_name="host", tiled=True)
    return jax.jit(jax.shard_map(gather, mesh=mesh, in_specs=P(mesh.axis_names), out_specs=P("local"), check_vma=False))
