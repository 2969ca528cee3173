"""Virtual devices for the cores of a CPU. XLA's own threads gain little on the small operations of one worker.

JAX makes them only when it starts, so the command asks for them before it knows whether its run will gain. They are
spare: the run is planned for one device, and so its sizes do not depend on the cores of the machine.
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
