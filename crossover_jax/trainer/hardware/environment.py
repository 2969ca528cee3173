"""The environment variables that a run needs on GPUs."""

import os

import jax

from crossover_jax._base.host import allow_cpu_backend
from crossover_jax.backends.gpus import LAUNCH_ORDER, STREAM_ATTRIBUTE
from crossover_jax.trainer.hardware.memory import enlarge_pool
from crossover_jax.trainer.hardware.watchdogs import set_watchdogs
from crossover_jax.trainer.processes import changes, say


def prepare_gpus() -> None:
    """Set the environment variables for GPU runs, unless the user has set them.

    JAX reads the memory fraction when it starts, and NCCL reads its variables on first use.
    """
    enlarge_pool()
    set_watchdogs()
    allow_cpu_backend()  # callbacks in a user's loss need it
    if LAUNCH_ORDER not in os.environ:
        changes.add_variable(LAUNCH_ORDER, "1")


def warn_of_single_queue(step: jax.stages.Compiled) -> None:
    """Warn if CUDA_DEVICE_MAX_CONNECTIONS=1 may keep the step from overlapping communication with compute."""
    if os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1" and STREAM_ATTRIBUTE in (step.as_text() or ""):
        say(
            "WARNING: CUDA_DEVICE_MAX_CONNECTIONS=1 gives each GPU one queue, in which compute may wait behind the "
            "overlapped exchange: unset that variable."
        )
