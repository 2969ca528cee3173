"""Queries this process's limits on CPU cores and memory, and increases its limit on open files."""

import math
import os
import pathlib
import re
import resource
from collections.abc import Iterator

CGROUPS = pathlib.Path("/sys/fs/cgroup")
OWN_CGROUPS = pathlib.Path("/proc/self/cgroup")
# In these variables a launcher says how many processes it started on this host. Slurm writes "8(x2)" for two hosts.
PROCESSES_ON_HOST = ("LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "SLURM_STEP_TASKS_PER_NODE")
RESERVED_DESCRIPTORS = 256  # file descriptors reserved for checkpoints, logs, sockets and devices


def available_cores() -> int:
    """Count this process's cores, by its affinity, its container's quota and the other processes on its host."""
    on_host = os.cpu_count() or 1
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else on_host  # macOS has no affinity
    processes = _count_processes_on_host()
    if cores == on_host:  # otherwise the launcher has given this process cores of its own
        cores = math.ceil(cores / processes)
    for quota in _read_cpu_quotas():
        cores = min(cores, math.ceil(quota / processes))
    return cores


def _count_processes_on_host() -> int:
    for name in PROCESSES_ON_HOST:
        if number := re.match(r"[1-9]\d*", os.environ.get(name, "")):
            return int(number[0])
    return 1


def memory_limit() -> int:
    """Return the bytes that this process may use: the host's memory, or its container's or job's limit."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for folder in _list_cgroup_folders():
        texts = (_read_text_or_empty(folder / name).strip() for name in ("memory.max", "memory.limit_in_bytes"))
        limits += [int(text) for text in texts if text.isdecimal()]
    return min(limits)


def _read_cpu_quotas() -> Iterator[float]:
    """Yield the CPU limits, in cores, of this process's control group and of the groups that contain it."""
    for folder in _list_cgroup_folders():
        cgroup_v1_quota = (
            _read_text_or_empty(folder / "cpu.cfs_quota_us") + " " + _read_text_or_empty(folder / "cpu.cfs_period_us")
        )
        # A group without a limit has the quota "max" or "-1", which does not match.
        if match := re.match(r"(\d+)\s+(\d+)", _read_text_or_empty(folder / "cpu.max") or cgroup_v1_quota):
            yield int(match[1]) / int(match[2])


def _list_cgroup_folders() -> Iterator[pathlib.Path]:
    for line in _read_text_or_empty(OWN_CGROUPS).splitlines():
        _, controllers, name = line.split(":", 2)
        group = pathlib.PurePosixPath(name.lstrip("/"))
        yield from (CGROUPS / controllers / level for level in (group, *group.parents))


def _read_text_or_empty(path: pathlib.Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def allow_open_files(number: int, purpose: str) -> None:
    """Raise this process's soft limit of open files, so that `number` of them fit beside what a run opens anyway.

    Raises `ValueError`, which names the `purpose` of the files, if the hard limit is too low.
    """
    needed = number + RESERVED_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise ValueError(
            f"the hard limit of open files (`ulimit -Hn`) must be at least {needed} for {purpose}, got {hard}: raise "
            f"it, as by Docker's `--ulimit nofile={needed}` or systemd's `LimitNOFILE={needed}`."
        )
    if hard != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    elif soft != resource.RLIM_INFINITY:  # macOS refuses a soft limit of infinity
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * needed), hard))
