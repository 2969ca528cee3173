"""Prints a run's devices at its start, and warns if an accelerator stays idle."""

import collections
import importlib.util
from collections.abc import Sequence

import jax

from crossover_jax.backends import nccl
from crossover_jax.backends.accelerators import advice_if_idle
from crossover_jax.trainer import processes
from crossover_jax.trainer.hardware import memory
from crossover_jax.trainer.processes.join import has_accelerator


def announce(devices: Sequence[jax.Device]) -> None:
    """Print the run's devices, and warn of an idle accelerator, an old NCCL or conflicting CUDA plugins.

    This does not wait for other processes.
    """
    processes.say(f"devices: {describe(devices)}")
    if devices[0].platform == "cpu" and has_accelerator():
        advice = advice_if_idle()
        processes.say(f"WARNING: this run computes on the CPU, and the machine's GPU or TPU stays idle: {advice}.")
    if len(devices) > 1 and (problem := nccl.describe_old_version()):
        processes.say(f"WARNING: {problem}.")
    if all(map(importlib.util.find_spec, ("jax_cuda12_plugin", "jax_cuda13_plugin"))):
        processes.say(
            "WARNING: JAX's plugins for CUDA 12 and 13 are both installed, and it mixes their libraries. Keep one: "
            "`pip uninstall jax-cuda12-plugin jax-cuda12-pjrt` keeps that of 13, with which Colab comes."
        )


def describe(devices: Sequence[jax.Device]) -> str:
    """Format the number and kind of the devices, and their memory if it is known.

    >>> describe(jax.devices()[:2])
    '2 x CPU'
    """
    kinds = collections.Counter("CPU" if device.platform == "cpu" else device.device_kind for device in devices)
    text = " and ".join(f"{count} x {kind}" for kind, count in kinds.items())
    if jax.process_count() > 1:
        text += f" in {jax.process_count()} processes"
    limits = [memory.memory_stats(device).get("bytes_limit") for device in devices]
    if any(limits):
        text += f", with a memory pool of {memory.as_size(min(filter(None, limits)))} per device"
    return text
