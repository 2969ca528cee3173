"""Builds the device mesh: an outer axis of workers, and any axes inside a worker."""

import collections
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.axes import Axis, all_axes
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, as_spec, is_spec
from crossover_jax.backends.nccl import set_environment_if_early


@dataclasses.dataclass(frozen=True)
class SharedDevices:
    """Several workers on each device, as `on_devices` makes them. The leading axis of their values is sharded.

    >>> SharedDevices(make_mesh(2, devices=jax.devices()[:2]), num_workers=8).per_device
    4
    """

    mesh: Mesh  # a single axis, named like the worker axis, with one entry per device
    num_workers: int

    @property
    def per_device(self) -> int:
        """The number of workers on each device."""
        return self.num_workers // self.mesh.size


Workers = Mesh | SharedDevices | int | np.integer | tuple[int, ...]  # a number: how many one device simulates


def on_devices(num_workers: int, devices: Sequence[jax.Device] | None = None, *, axis: str = "worker") -> Workers:
    """Place equally many workers on each device, for `per_worker`, `copies` and all else that takes a mesh.

    A device simulates a block of consecutive workers. Messages within a block stay on the device, and every other
    message is sent once. With one device for each worker, the result is `make_mesh(num_workers)`.

    Args:
      num_workers: how many copies of the model train.
      devices: the devices to use, also of several processes; by default all.
      axis: the name of the workers' axis.

    Returns:
      The `workers` for `copies` and `per_worker`: a `SharedDevices`, or with one worker on each device a mesh.

    Raises `ValueError` if the number of devices does not divide `num_workers`.

    >>> from crossover_jax import per_worker
    >>> workers = on_devices(6, jax.devices()[:2])
    >>> per_worker(lambda x: jax.lax.psum(x, "worker"), workers, donate=False)(np.arange(6.0)).tolist()
    [15.0, 15.0, 15.0, 15.0, 15.0, 15.0]
    """
    devices = jax.devices() if devices is None else devices
    at_least(1, num_workers=num_workers, devices=len(devices))
    if num_workers % len(devices):
        raise ValueError(
            f"`num_workers` must be a multiple of the {len(devices)} devices, got {num_workers}: "
            f"{_suggest_devices(num_workers, devices)}, or give each worker several devices by `make_mesh`."
        )
    mesh = make_mesh(len(devices), devices=devices, axis=axis)
    return mesh if num_workers == len(devices) else SharedDevices(mesh, num_workers)


def _suggest_devices(num_workers: int, devices: Sequence[jax.Device]) -> str:
    """Return advice for an error message: the most devices that divide the workers evenly.

    The advice takes the same number of devices from every host, as a mesh requires.
    """
    per_host = collections.Counter(device.process_index for device in devices)
    if num_workers % len(per_host):
        return f"choose at least a multiple of the {len(per_host)} hosts"
    most = max(n for n in range(1, min(per_host.values()) + 1) if num_workers % (n * len(per_host)) == 0)
    if len(per_host) == 1:
        return f"pass `devices=jax.devices()[:{most}]`"
    return f"pass `devices=[d for host in range({len(per_host)}) for d in jax.local_devices(host)[:{most}]]`"


def get_mesh(workers: Workers) -> Mesh | None:
    """Return the mesh over which the workers' values are sharded. None if the default device simulates all of them."""
    if isinstance(workers, SharedDevices):
        return workers.mesh
    return workers if isinstance(workers, Mesh) else None


def make_mesh(
    num_workers: int,
    inner: Mapping[str, int] | None = None,
    *,
    devices: Sequence[jax.Device] | None = None,
    axis: str = "worker",
) -> Mesh:
    """Build a mesh of `num_workers` workers, each of `inner` devices: axes (`axis`, *inner), all automatic.

    Devices are ordered by slice and then by host, so that the devices of one worker are neighbours and slow links carry
    gossip. A worker is a part of a host, or whole hosts of one slice, or whole slices. Where it is one TPU slice of
    up to 16 chips, they are ordered as a ring of direct links. On GPUs, it also calls `gpus.set_environment`.

    Args:
      num_workers: how many copies of the model train.
      inner: names and sizes of the axes inside a worker, as {"fsdp": 4}. None: a worker is one device.
      devices: the devices to use; by default all.
      axis: the name of the workers' axis.

    Returns:
      A `jax.sharding.Mesh` of shape `[num_workers, *inner.values()]`, for `copies` and `per_worker`.

    Raises `ValueError` if workers × inner devices is not the number of `devices` (default: all of them), or if a worker
    would combine parts of two hosts or slices; the message names the worker counts that work.

    >>> make_mesh(2, devices=jax.devices()[:2]).axis_names
    ('worker',)
    """
    devices = jax.devices() if devices is None else devices
    set_environment_if_early()
    inner = dict(inner or {})
    at_least(1, num_workers=num_workers, **inner)
    if axis in inner:
        raise ValueError(f"`inner` must name axes other than {axis!r}, got {inner}.")
    worker_size = math.prod(inner.values())
    _check_device_count(num_workers, worker_size, len(devices))
    devices = sorted(devices, key=lambda d: (_tpu_slice_index(d), d.process_index, d.id))
    _check_host_boundaries(num_workers, worker_size, devices)
    # The shapes that `jax.experimental.mesh_utils` orders as rings.
    is_ring = worker_size <= 8 or worker_size == max(inner.values()) == 16
    if is_ring and devices[0].platform == "tpu" and len(set(map(_tpu_slice_index, devices))) == num_workers:
        slices = [devices[start : start + worker_size] for start in range(0, len(devices), worker_size)]
        devices = [device for chips in slices for device in next(_find_rings([], chips), chips)]
    shape = (num_workers, *inner.values())
    return Mesh(np.asarray(devices).reshape(shape), (axis, *inner), axis_types=(AxisType.Auto,) * len(shape))


def _tpu_slice_index(device: jax.Device) -> int:
    return getattr(device, "slice_index", 0) or 0  # the devices of a single slice have none


def _find_rings(path: list[jax.Device], remaining: list[jax.Device]) -> Iterator[list[jax.Device]]:
    """Yield the rings of directly linked TPU chips that continue `path`, and pass through each host once.

    JAX's own ring order visits a host more than once, so a process's part of a batch would not be contiguous.

    If there is no such ring, `make_mesh` keeps the chips ordered by host.
    """
    if not remaining and _chip_distance(path[-1], path[0]) <= 1:
        yield path
    on_same_host = [chip for chip in remaining if path and chip.process_index == path[-1].process_index]
    for chip in on_same_host or remaining:
        if not path or _chip_distance(path[-1], chip) <= 1:
            yield from _find_rings([*path, chip], [other for other in remaining if other is not chip])


def _chip_distance(first: jax.Device, second: jax.Device) -> int:
    """Return the Manhattan distance between two TPU chips."""
    return sum(abs(a - b) for a, b in zip(first.coords, second.coords, strict=True))


def _check_device_count(num_workers: int, worker_size: int, found: int) -> None:
    """Raise `ValueError` unless the workers use exactly the available devices."""
    needed = num_workers * worker_size
    if needed > found:
        raise ValueError(
            f"`num_workers` = {num_workers} with {worker_size} device(s) each needs {needed} devices, got {found}: put "
            f"several on each by `on_devices({num_workers})`, or on CPU set `jax.config.update('jax_num_cpu_devices', "
            f"{needed})` before the first use of JAX. On several hosts, first call `jax.distributed.initialize()`."
        )
    if needed < found:
        raise ValueError(
            f"`num_workers` = {num_workers} with {worker_size} device(s) each leaves {found - needed} of {found} "
            "devices idle: pass `inner`, or the `devices` to use."
        )


def _check_host_boundaries(num_workers: int, worker_size: int, devices: list[jax.Device]) -> None:
    """Raise `ValueError` if the workers would divide hosts or TPU slices unevenly."""
    per_host = set(collections.Counter((_tpu_slice_index(d), d.process_index) for d in devices).values())
    per_slice = set(collections.Counter(map(_tpu_slice_index, devices)).values())
    if len(per_host) > 1 or len(per_slice) > 1:
        raise ValueError(
            f"`devices` must be equally many on every host and slice, got {sorted(per_host)} per host and "
            f"{sorted(per_slice)} per slice."
        )
    (host,), (slice_,) = per_host, per_slice

    def fits(worker_size: int) -> bool:
        return host % worker_size == 0 or (
            worker_size % host == 0 and (slice_ % worker_size == 0 or worker_size % slice_ == 0)
        )

    if not fits(worker_size):
        counts = [n for n in range(1, len(devices) + 1) if len(devices) % n == 0 and fits(len(devices) // n)]
        raise ValueError(
            f"`num_workers` must not cut hosts of {host} or slices of {slice_} devices unevenly, got {num_workers} "
            f"workers of {worker_size}; these counts work: {', '.join(map(str, counts))}."
        )


def axis_sizes(workers: Workers, axis: Axis) -> tuple[int, ...]:
    """Return how many workers there are along each axis."""
    names = all_axes(axis)
    if isinstance(workers, SharedDevices):
        if names != workers.mesh.axis_names:
            raise ValueError(
                f"`axis` must be {workers.mesh.axis_names[0]!r}, the one axis of workers that share devices, got "
                f"{axis!r}: name it in `on_devices`, or use `make_mesh` for two levels."
            )
        return (workers.num_workers,)
    if isinstance(workers, Mesh):
        if missing := [name for name in names if name not in workers.shape]:
            raise ValueError(
                f"`workers` must have an axis {missing[0]!r}, got a mesh with axes {tuple(workers.shape)}: name its "
                "axis of workers, `axis=...`."
            )
        return tuple(workers.shape[name] for name in names)
    sizes = tuple(workers) if isinstance(workers, tuple | list) else (workers,)
    if len(sizes) != len(names) or not all(isinstance(size, int | np.integer) and size > 0 for size in sizes):
        raise ValueError(
            f"`workers` must be a mesh or an integer of at least 1 for each axis of {names}, got {workers}."
        )
    return tuple(map(int, sizes))


def stacked_shardings(workers: Workers, specs: PyTree, axis: Axis) -> PyTree:
    """Turn one worker's PartitionSpecs into shardings for arrays with a leading axis of workers."""
    mesh = get_mesh(workers)
    assert mesh is not None
    return jax.tree.map(lambda spec: NamedSharding(mesh, P(axis, *(as_spec(spec) or ()))), specs, is_leaf=is_spec)
