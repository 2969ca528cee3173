"""What the host allows this process: processor cores and open files."""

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
OTHER_FILES = 256  # beside the shards: checkpoints, logs, sockets and devices


def available_cores() -> int:
    """This process's share of the cores, by its affinity, its container's quota and the other processes on its host."""
    on_host = os.cpu_count() or 1
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else on_host  # macOS has no affinity
    processes = _processes_on_host()
    if cores == on_host:  # otherwise the launcher has given this process cores of its own
        cores = math.ceil(cores / processes)
    for quota in _quotas():
        cores = min(cores, math.ceil(quota / processes))
    return cores


def _processes_on_host() -> int:
    for name in PROCESSES_ON_HOST:
        if number := re.match(r"[1-9]\d*", os.environ.get(name, "")):
            return int(number[0])
    return 1


def _quotas() -> Iterator[float]:
    """The limits, in cores, of this process's control group and of the groups that contain it."""
    for line in _read(OWN_CGROUPS).splitlines():
        _, controllers, name = line.split(":", 2)
        group = pathlib.PurePosixPath(name.lstrip("/"))
        for level in (group, *group.parents):
            folder = CGROUPS / controllers / level
            if controllers:  # version 1
                limit = _read(folder / "cpu.cfs_quota_us") + " " + _read(folder / "cpu.cfs_period_us")
            else:
                limit = _read(folder / "cpu.max")
            if found := re.match(r"(\d+)\s+(\d+)", limit):  # "max" and "-1" mean no limit
                yield int(found[1]) / int(found[2])


def _read(path: pathlib.Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def allow_open_files(number: int, purpose: str) -> None:
    """Raise this process's soft limit of open files, so that `number` of them fit beside what a run opens anyway.

    Raises `ValueError`, which names the `purpose` of the files, if the hard limit is too low.
    """
    needed = number + OTHER_FILES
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
