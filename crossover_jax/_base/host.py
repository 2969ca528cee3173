"""Runs small programs on the host's CPU, beside an accelerator."""

import os
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

NVIDIA_DEVICES = ("/dev/nvidia0", "/dev/nvidiactl", "/dev/dxg")  # without any of these, JAX skips the platform "cuda"


def allow_cpu_backend() -> None:
    """Add the CPU to a `JAX_PLATFORMS` that names only accelerators. The first one stays the default."""
    platforms = jax.config.values["jax_platforms"]
    if platforms == "cuda" and not any(map(os.path.exists, NVIDIA_DEVICES)):
        return  # the CPU would silently take the missing GPU's place
    if platforms and "cpu" not in platforms.split(","):
        jax.config.update("jax_platforms", f"{platforms},cpu")


def cpu_device() -> jax.Device | None:
    """Return this process's CPU device, or None if JAX has started without one."""
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError:  # JAX had started before `allow_cpu_backend`
        return None


def on_host(function: Callable, find_device: Callable[[], jax.Device | None] = cpu_device) -> Callable:
    """Wrap a jitted function so that it runs on the CPU, and returns numpy arrays."""

    def call(*args: Any) -> Any:
        with jax.default_device(find_device()):
            return jax.tree.map(np.asarray, function(*args))

    return call
