"""Says how a run's devices are grouped into workers, and which link each collective crosses."""

import numpy as np
from jax.sharding import Mesh

from crossover_jax.workers.mesh import SharedDevices

COLLECTIVES = {
    "worker": "the exchange between workers",
    "data": "a worker's all-reduce of gradients",
    "fsdp": "FSDP's gathering and scattering",
    "tensor": "tensor parallelism's all-reduce",
}


def describe_hierarchy(workers: Mesh | SharedDevices) -> str:
    """Describe the workers' devices, and the slowest link along each axis of their mesh.

    >>> import crossover_jax as cj, jax
    >>> describe_hierarchy(cj.on_devices(6, jax.devices()[:2]))
    '6 workers, 3 on each of 2 devices; the exchange between workers stays inside a host'
    """
    if isinstance(workers, SharedDevices):
        mesh, count = workers.mesh, workers.num_workers
        grouping = f"{count} workers, {workers.per_device} on each of {mesh.size} devices"
    else:
        mesh, count = workers, workers.shape["worker"]
        grouping = f"{count} worker{'s' * (count > 1)} of {mesh.size // count} device{'s' * (mesh.size > count)}"
    axes = [(name, np.moveaxis(mesh.devices, i, 0)) for i, name in enumerate(mesh.axis_names)]
    return "; ".join([grouping, *(f"{COLLECTIVES[name]} {_link(rows)}" for name, rows in axes if len(rows) > 1)])


def _link(devices: np.ndarray) -> str:
    """Name the slowest link between devices whose positions differ only in the first dimension."""
    groups = devices.reshape(len(devices), -1).T
    is_tpu = devices.flat[0].platform == "tpu"
    if is_tpu and any(len({getattr(device, "slice_index", 0) for device in group}) > 1 for group in groups):
        return "crosses the network between slices (DCN)"
    if is_tpu:
        return "stays inside a slice (ICI)"
    crosses = any(len({device.process_index for device in group}) > 1 for group in groups)
    return "crosses the network between processes" if crosses else "stays inside a host"
