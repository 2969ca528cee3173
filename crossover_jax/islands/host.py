"""Finds the CPU, on which exchanges compute beside the accelerator's steps."""

import functools
import logging

import jax

from crossover_jax._base import host


@functools.cache
def cpu_device() -> jax.Device | None:
    """Return this process's CPU device, or warn and return None if JAX has started without one."""
    device = host.cpu_device()
    if device is None:
        logging.getLogger("crossover_jax.islands").warning(
            "JAX has started without its CPU backend, so exchanges queue behind the first accelerator's steps. Add "
            "`cpu` at the end of JAX_PLATFORMS, or import `crossover_jax.islands` before the first array is made."
        )
    return device
