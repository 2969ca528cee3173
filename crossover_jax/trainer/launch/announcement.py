"""The launcher's start-up message: `launch` uses only CPUs, by default as several virtual devices."""

import glob
import os

from crossover_jax.trainer.launch.job import Job
from crossover_jax.trainer.launch.shrinking import format_count

# As in trainer/processes/join.py, which the launcher does not import, because that loads JAX.
ACCELERATORS = ("/dev/accel*", "/dev/vfio/[0-9]*", "/dev/nvidia[0-9]*", "/dev/kfd", "/dev/dxg")


def announcement(job: Job, islands: int) -> list[str]:
    """Return the lines that tell how many processes and CPU devices the launcher is about to start."""
    started = f"{format_count(job.processes, 'process')} with {format_count(job.devices, 'virtual CPU device')} each"
    if islands:
        started = f"{format_count(islands, 'island')} of {started}"
    devices = max(1, islands) * job.processes * job.devices
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):
        cores = len(os.sched_getaffinity(0))
    lines = [f"starting {started}: {format_count(devices, 'device')} on {format_count(cores, 'core')}"]
    if job.devices > 1 and devices > cores:
        lines.append(
            "devices that share a core add messages and no speed: with one worker for each process, pass "
            "--devices-per-process=1"
        )
    if any(map(glob.glob, ACCELERATORS)):
        lines.append(
            "WARNING: this machine's accelerators stay idle, because `launch` uses only CPUs: to train on them, run "
            "`crossover-jax train` or `crossover-jax island`"
        )
    return lines
