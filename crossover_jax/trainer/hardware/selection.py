"""Selects the local or compile-only devices for which the `preflight` command compiles."""

import contextlib
import glob
import os
import re

import jax

from crossover_jax.trainer import processes
from crossover_jax.trainer.hardware import compile_only, memory

DEFAULT_TPUS = "v5e:2x4"


def select_devices(
    platform: str | None, topology: str | None, *, num_slices: int, num_devices: int | None, num_cpu_devices: int
) -> list[jax.Device]:
    """Return the local or compile-only devices that the flags of `preflight` name.

    Call it before JAX starts. Raises `ValueError` and `compile_only.NoCompiler`.

    Args:
      platform: "cpu", "gpu" or "tpu". None: that of the topology, else this machine's GPUs, else TPUs.
      topology: the GPUs or TPUs to compile for, such as "h100:4x8". This machine need not have them.
      num_slices: the number of TPU slices.
      num_devices: how many local devices to use. None: all GPUs, or `num_cpu_devices`.
      num_cpu_devices: the number of CPU devices that the config needs.
    """
    # A topology that does not begin with a TPU's name, such as "v5e", describes GPUs.
    if topology is not None and not re.match(r"v\d[a-z]*\b|v\d\w*lite|tpu", topology, re.IGNORECASE):
        if platform not in (None, "gpu") or num_slices != 1 or num_devices is not None:
            raise ValueError(
                f"--platform, --num_slices and --num_devices must be left out with --topology={topology}, which counts "
                "hosts and GPUs itself, as in h100:4x8."
            )
        jax.config.update("jax_platforms", "cpu")
        return compile_only.gpu_devices(topology)
    if platform is None:
        platform = "gpu" if topology is None and num_slices == 1 and glob.glob("/dev/nvidia[0-9]*") else "tpu"
    # Warn of flags that do not apply: --num_devices on TPUs, and the TPU flags on other platforms.
    tpu_flags = {"--topology": topology is not None, "--num_slices": num_slices != 1}
    for flag, is_given in ({"--num_devices": num_devices is not None} if platform == "tpu" else tpu_flags).items():
        if is_given:
            processes.say(f"WARNING: {flag} has no effect: the platform is {platform}.")
    if platform == "tpu":
        jax.config.update("jax_platforms", "cpu")
        return compile_only.tpu_devices(topology or DEFAULT_TPUS, num_slices)
    if num_devices is not None and num_devices < 1:
        raise ValueError(f"--num_devices must be at least 1, got {num_devices}.")
    if platform == "cpu":
        with contextlib.suppress(RuntimeError):  # if JAX is already in use, its devices must suffice
            jax.config.update("jax_num_cpu_devices", num_devices or num_cpu_devices)
        jax.config.update("jax_platforms", "cpu")
    devices = jax.devices("cpu") if platform == "cpu" else _local_gpus()
    if len(devices) < (num_devices or 1):
        raise ValueError(f"--num_devices must be at most {len(devices)} on this machine, got {num_devices}.")
    return devices[:num_devices]


def _local_gpus() -> list[jax.Device]:
    memory.enlarge_pool()
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")  # a training run may be using the GPUs
    try:
        return jax.devices("gpu")
    except RuntimeError:
        raise ValueError(
            "JAX finds no GPU on this machine: install the extra `cuda12`, or describe GPUs, as in --topology=h100:1x8."
        ) from None
