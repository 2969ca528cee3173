"""Sets XLA's timeouts that abort a process whose GPU program hangs. By default, XLA waits for ever."""

import os

import jaxlib.version

from crossover_jax.trainer.processes import changes

WATCHDOG = "CROSSOVER_JAX_WATCHDOG"  # seconds; the launch files for GPUs set it
# Each XLA flag, with the oldest jaxlib known to support it. An unknown flag aborts the process, so launch files set
# `WATCHDOG` instead of the flags.
FLAGS = {
    "xla_gpu_execution_terminate_timeout": (0, 10, 2),  # while the host connects to peers and queues the kernels
    "xla_gpu_device_execution_terminate_timeout": (0, 12, 1),  # until the GPU has run them
}


def set_watchdogs() -> None:
    """Add XLA's GPU execution timeouts to XLA_FLAGS, unless they are set. Call it before JAX starts.

    Raises `ValueError` if the variable `WATCHDOG` is no number.
    """
    seconds = os.environ.get(WATCHDOG) or "0"
    if not seconds.isdecimal():
        raise ValueError(
            f"`{WATCHDOG}` must be a whole number of seconds, got {seconds!r}: write 7200 for two hours, or 0 for no "
            "limit."
        )
    user_flags = os.environ.get("XLA_FLAGS")
    supported = [name for name, oldest in FLAGS.items() if jaxlib.version.__version_info__ >= oldest]
    flags = " ".join(f"--{name}={int(seconds)}s" for name in supported if name not in (user_flags or ""))
    if not int(seconds) or not flags:
        return
    if user_flags is None:
        changes.add_variable("XLA_FLAGS", flags)
    else:
        changes.undo_later(os.environ.update, {"XLA_FLAGS": user_flags})
        os.environ["XLA_FLAGS"] = f"{user_flags} {flags}"
