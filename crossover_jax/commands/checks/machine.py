"""Checks this machine's software and devices, and that all processes use the same versions and flags."""

import collections
import glob
import importlib.metadata
import os
import platform
import re
import subprocess
from collections.abc import Mapping
from typing import Any

import jax

from crossover_jax import __version__
from crossover_jax.backends import nccl
from crossover_jax.backends.accelerators import ACCELERATORS, advice_if_idle
from crossover_jax.commands.checks import hosts
from crossover_jax.commands.checks.outcome import Outcome

PACKAGES = re.compile(r"jax|jaxlib|optax|numpy|flax|orbax-checkpoint|jax-\w+-plugin|nvidia-(nccl|cudnn)-cu\d+|libtpu.*")
VARIABLES = ("JAX_PLATFORMS", "XLA_FLAGS", "LIBTPU_INIT_ARGS", *nccl.VARIABLES)


def versions() -> dict[str, str]:
    """Collect the versions of packages, Python and the GPU driver, and the environment variables that matter.

    This starts no backend of JAX, so it works even if one fails to start.
    """
    packages: dict[str, str] = {}
    for distribution in importlib.metadata.distributions():
        name = (distribution.metadata["Name"] or "").lower().replace("_", "-")
        if PACKAGES.fullmatch(name):
            packages.setdefault(name, distribution.version)  # the first on the path is the one that is imported
    entries = {"crossover_jax": __version__, **dict(sorted(packages.items()))}
    entries["Python"] = f"{platform.python_version()} on {platform.system()} {platform.machine()}"
    if driver := _nvidia_driver():
        entries["NVIDIA driver"] = driver
    return entries | {name: os.environ[name] for name in VARIABLES if os.environ.get(name)}


def _nvidia_driver() -> str | None:
    """Return the driver's version from `nvidia-smi`, or None if that is not installed."""
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    except OSError:
        return None
    return result.stdout.strip().partition("\n")[0]  # if the driver fails, this is its error message


def runtime() -> dict[str, str]:
    """Return the versions of CUDA and NCCL, or of libtpu, that JAX has loaded."""
    device = jax.local_devices()[0]
    loaded = {} if device.platform == "cpu" else {"runtime": " ".join(device.client.platform_version.split())}
    if version := nccl.read_version():
        loaded["NCCL"] = ".".join(map(str, version))
    return loaded


def check_devices(*, are_virtual: bool) -> Outcome:
    """List JAX's devices, warn if an accelerator is unused, and fail if NCCL is too old."""
    kinds = collections.Counter(device.device_kind for device in jax.devices())
    summary = " and ".join(f"{count} x {kind}" for kind, count in kinds.items())
    if jax.process_count() > 1:
        summary += f" in {jax.process_count()} processes"
    if jax.default_backend() == "cpu" and any(map(glob.glob, ACCELERATORS)):
        advice = "leave `--devices` out to check it" if are_virtual else advice_if_idle()
        cause = f"JAX runs on the CPU, so this machine's GPU or TPU is NOT checked: {advice}"
        return Outcome("warning", f"{summary}; the accelerator is idle", cause)
    if jax.device_count() > 1 and (problem := nccl.describe_old_version()):
        return Outcome("FAILED", f"{summary}; NCCL is too old", problem)
    return Outcome("ok", summary)


def differences(fields: Mapping[str, Any]) -> list[str]:
    """Compare `fields` across processes, and return a sentence for each that differs.

    Processes that differ would run different programs, and hang.
    """
    first, *others = hosts.from_each_process(dict(fields))
    mismatches = {}
    for process, other_fields in enumerate(others, 1):
        for name, value in first.items():
            if other_fields.get(name) != value:
                mismatches.setdefault(
                    name, f"{name} is {value} on process 0, but {other_fields.get(name)} on process {process}"
                )
    return list(mismatches.values())
