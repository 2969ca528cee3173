"""Divides this host's accelerators among islands. JAX takes 75 % of every GPU that it sees, and a whole TPU."""

import glob
import math
from collections.abc import Mapping, Sequence

from crossover_jax.backends.accelerators import ONE_TPU_CHIP, TPUS
from crossover_jax.trainer.launch.failures import say

GPUS = ("/dev/nvidia[0-9]*", "/dev/dxg")
MEMORY_SETTINGS = ("XLA_PYTHON_CLIENT_MEM_FRACTION", "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_PREALLOCATE")
JAX_FRACTION = 0.75


def assign_accelerators(islands: int, environment: Mapping[str, str]) -> list[dict[str, str]]:
    """Return the environment variables that give each island its GPUs or TPU chip. Raises `ValueError`."""
    if islands == 1 or environment.get("JAX_PLATFORMS") == "cpu":
        return [{}] * islands
    if gpus := _visible_devices(environment.get("CUDA_VISIBLE_DEVICES"), GPUS):
        if per_island := len(gpus) // islands:
            _warn_of_idle(per_island * islands, len(gpus), "GPUs", f"take a number of islands that divides {len(gpus)}")
            return [
                {"CUDA_VISIBLE_DEVICES": ",".join(gpus[i * per_island : (i + 1) * per_island])} for i in range(islands)
            ]
        # There are more islands than GPUs, so islands share a GPU and divide its memory.
        fraction = {}
        if not any(name in environment for name in MEMORY_SETTINGS):
            fraction = {MEMORY_SETTINGS[0]: f"{JAX_FRACTION / math.ceil(islands / len(gpus)):.3g}"}
        return [{"CUDA_VISIBLE_DEVICES": gpus[i % len(gpus)], **fraction} for i in range(islands)]
    if chips := _visible_devices(environment.get("TPU_VISIBLE_CHIPS"), TPUS):
        if len(chips) < islands:
            raise ValueError(
                f"`--islands` must be at most {len(chips)}, since a TPU chip serves one process, got {islands}: start "
                "the others on another host, or set JAX_PLATFORMS=cpu."
            )
        _warn_of_idle(islands, len(chips), "TPU chips", f"each gets one, so take --islands={len(chips)} or --islands=1")
        return [{"TPU_VISIBLE_CHIPS": chip, **ONE_TPU_CHIP} for chip in chips[:islands]]
    return [{}] * islands


def _warn_of_idle(num_used: int, num_devices: int, kind: str, remedy: str) -> None:
    """Warn if the islands leave some of the host's accelerators unused."""
    if num_used < num_devices:
        say(f"WARNING: the islands use only {num_used} of this host's {num_devices} {kind}: {remedy}")


def _visible_devices(listed: str | None, device_files: Sequence[str]) -> list[str]:
    """List the device IDs in a value such as CUDA_VISIBLE_DEVICES's, or all of the host's if it is unset."""
    if listed is None:
        return [str(index) for index in range(max(len(glob.glob(pattern)) for pattern in device_files))]
    return [name for name in map(str.strip, listed.split(",")) if name not in ("", "-1")]
