"""Summarizes a run's devices in a few numbers that are the same on all its processes."""

import collections
import contextlib
import pathlib
import socket
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np

from crossover_jax.trainer import processes
from crossover_jax.trainer.hardware import memory
from crossover_jax.trainer.hardware.gpus import GPUS, GpuTopology
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.processes.join import was_launched

MIB = 2**20


class Cluster(NamedTuple):
    """The kind, number and memory of the devices, from which the trainer chooses a sharding."""

    target: Target
    device_kind: str
    num_hosts: int
    devices_per_host: int
    pool_bytes: int | None  # size of JAX's smallest per-device memory pool; None if unknown, as on CPUs
    num_slices: int = 1  # of TPUs

    @property
    def num_devices(self) -> int:
        return self.num_hosts * self.devices_per_host

    @property
    def usable_bytes(self) -> float:
        """Return the bytes of each device's memory that a run may plan to use."""
        return np.inf if self.pool_bytes is None else memory.USABLE_FRACTION * self.pool_bytes


def summarize_devices(devices: Sequence[jax.Device], pool_bytes: int | None) -> Cluster:
    """Summarize real or compile-only devices as a `Cluster`, counting each process as a host."""
    first = devices[0]
    num_hosts = len({device.process_index for device in devices})
    slices = {getattr(device, "slice_index", 0) for device in devices if device.platform == "tpu"}
    devices_per_host = len(devices) // num_hosts
    return Cluster(Target.of(first), first.device_kind, num_hosts, devices_per_host, pool_bytes, len(slices) or 1)


def gpu_cluster(topology: GpuTopology) -> Cluster:
    """Build the `Cluster` of a GPU topology from the data sheet alone."""
    gpu = GPUS[topology.card]
    major, minor = gpu.compute_capability
    target = Target("gpu", major + minor / 10)
    return Cluster(target, gpu.device_kind, topology.num_hosts, topology.gpus_per_host, memory.compute_pool_bytes(gpu))


def survey(devices: Sequence[jax.Device]) -> Cluster:
    """Gather the hosts and device memory of the running job into a `Cluster`. All processes must call this."""
    local_devices = [device for device in devices if device.process_index == jax.process_index()]
    pool_bytes = min(memory.memory_stats(device).get("bytes_limit", 0) for device in local_devices)
    # One row per process: its pool size in MiB, then two integers that identify its host.
    reports = processes.fetch(np.array([[pool_bytes // MIB, *_host_identity()]], np.int32))
    cluster = summarize_devices(devices, int(reports[:, 0].min()) * MIB or None)
    # Without Slurm or MPI, each CPU process simulates a host, as under the `launch` command.
    if cluster.target.platform == "cpu" and not was_launched():
        return cluster
    processes_by_host = collections.Counter(map(tuple, reports[:, 1:].tolist()))
    # Workers must be equally large, so if hosts run different numbers of processes, count each process as a host.
    if len(set(processes_by_host.values())) > 1:
        return cluster
    return cluster._replace(num_hosts=len(processes_by_host), devices_per_host=len(devices) // len(processes_by_host))


def _host_identity() -> tuple[int, int]:
    """Hash the host's name and boot id into two integers. Hosts made from one image may share a name."""
    identity = socket.gethostname()
    with contextlib.suppress(OSError):
        identity += pathlib.Path("/proc/sys/kernel/random/boot_id").read_text()
    digest = processes.digest(identity.encode())
    return int(digest[:6], 16), int(digest[6:12], 16)
