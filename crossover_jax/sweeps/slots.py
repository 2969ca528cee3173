"""Divides this machine's devices among the runs of a sweep (cells) that train at the same time."""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence

from crossover_jax.backends.accelerators import ONE_TPU_CHIP
from crossover_jax.trainer import user_code
from crossover_jax.trainer.data.host import available_cores, memory_limit
from crossover_jax.trainer.processes.join import has_only_cpus

CELL_BYTES = 2**31  # of memory that a cell on a CPU is assumed to need
FIND_DEVICES = """
import jax
from crossover_jax.trainer.processes.join import choose_platform, require_whole_tpu_slice
choose_platform()
require_whole_tpu_slice()
# The cores of a TPU chip have the same coordinates, and serve one process.
chips = {tuple(getattr(device, "coords", [device.id])) for device in jax.local_devices()}
print(jax.default_backend(), len(chips))
"""
Slot = Mapping[str, str]  # the environment variables that give a cell its part of this machine


def slots_of_machine(num_jobs: int | None = None, *, is_simulated: bool = True) -> Sequence[Slot]:
    """Return the environment variables for each parallel run: one per GPU, TPU chip or core.

    `num_jobs` sets their number, up to that of the accelerators. Raises `ValueError`.

    With `is_simulated`, a cell simulates its workers on one device. Otherwise it takes all devices. Cells are not
    pinned to cores: XLA splits sums by the number of visible cores, so they would round differently from `train`.
    """
    backend, num_devices = _find_devices()
    if backend == "cpu":
        num_fitting = max(1, min(available_cores(), int(memory_limit() // CELL_BYTES)))
        return [{}] * (num_jobs or (num_fitting if is_simulated else 1))
    if not is_simulated and (num_jobs or 1) > 1:
        raise ValueError(
            f"`--jobs` must be 1 where a cell takes all {backend.upper()}s, as with a sharded model or "
            f"--config.simulate=no, got {num_jobs}: leave it out."
        )
    if is_simulated and backend == "gpu":
        gpus = _visible_devices("CUDA_VISIBLE_DEVICES", num_devices)
        return [{"CUDA_VISIBLE_DEVICES": gpu} for gpu in gpus[:num_jobs]]
    if is_simulated and backend == "tpu":
        chips = _visible_devices("TPU_VISIBLE_CHIPS", num_devices)
        return [{"TPU_VISIBLE_CHIPS": chip, **ONE_TPU_CHIP} for chip in chips[:num_jobs]]
    return [{}]


def child_environment() -> dict[str, str]:
    """Return an environment in which a child process has this process's own import path."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(user_code.own_path())}


def _visible_devices(variable: str, num_devices: int) -> list[str]:
    """List the devices that an environment variable such as CUDA_VISIBLE_DEVICES names, or else all.

    Of several MIG instances, a process sees only the first.
    """
    if not os.environ.get(variable):
        return [str(index) for index in range(num_devices)]
    names = [name.strip() for name in os.environ[variable].split(",")]
    return [name for index, name in enumerate(names) if index < num_devices or name.startswith("MIG-")]


def _find_devices() -> tuple[str, int]:
    """Return JAX's backend and number of chips, asking a subprocess so that this one holds no accelerator."""
    if os.environ.get("JAX_PLATFORMS") == "cpu" or has_only_cpus():
        return "cpu", 1
    environment = child_environment() | {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
    done = subprocess.run([sys.executable, "-P", "-c", FIND_DEVICES], env=environment, capture_output=True, text=True)
    if done.returncode:
        cause = " ".join(done.stderr.splitlines()[-1:])
        raise ValueError(
            f"a sweep must find devices that this machine can use alone, got: {cause} --commands prints the cells for "
            "a scheduler or a pod, and JAX_PLATFORMS=cpu trains on the CPU."
        )
    backend, count = done.stdout.split()[-2:]
    return backend, int(count)
