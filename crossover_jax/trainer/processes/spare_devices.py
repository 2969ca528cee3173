"""Adds virtual CPU devices, so that simulated workers can run on separate cores.

XLA's own threads gain little on the small operations of one worker. JAX creates devices only at start-up, so the
command requests them before it knows whether the run will benefit. They are called "spare" because the run is still
planned for one device, which keeps its sizes independent of the machine's number of cores.
"""

import contextlib
import os

import jax

_num_requested = 0


def request_spare_devices(count: int) -> None:
    """Ask for `count` CPU devices in all, unless the user has set their number or JAX has started."""
    global _num_requested
    is_set = jax.config.values["jax_num_cpu_devices"] > 0 or "device_count" in os.environ.get("XLA_FLAGS", "")
    if count > 1 and not is_set:
        with contextlib.suppress(RuntimeError):
            jax.config.update("jax_num_cpu_devices", count)
            _num_requested = count


def spare_devices() -> list[jax.Device]:
    """Return the virtual CPU devices that `request_spare_devices` has added, if the run computes on the CPU."""
    return jax.devices()[1:] if _num_requested and jax.default_backend() == "cpu" else []


def own_devices() -> list[jax.Device]:
    """Return JAX's devices without the virtual CPU devices that the trainer has added."""
    return jax.devices()[:1] if spare_devices() else jax.devices()
