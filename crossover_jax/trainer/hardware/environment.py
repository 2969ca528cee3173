"""Sets the environment variables that a run needs on GPUs, and checks its NCCL."""

import os

import jax

from crossover_jax._base.host import allow_cpu_backend
from crossover_jax.backends import nccl
from crossover_jax.costs.compiled import collectives
from crossover_jax.trainer.hardware.memory import enlarge_pool
from crossover_jax.trainer.hardware.watchdogs import set_watchdogs
from crossover_jax.trainer.processes import agreement, changes


def prepare_gpus() -> None:
    """Set the environment variables for GPU runs, unless the user has set them.

    JAX reads the memory fraction when it starts, and NCCL reads its variables on first use.
    """
    enlarge_pool()
    set_watchdogs()
    allow_cpu_backend()  # callbacks in a user's loss need it
    for name in nccl.find_unset_variables():
        changes.undo_later(_unset_if_unread, name)
    nccl.set_environment()


def _unset_if_unread(name: str) -> None:
    """Unset a variable unless NCCL has read it. NCCL keeps the value, and a later run would warn of its absence."""
    if not nccl.has_compiled_collective():
        os.environ.pop(name, None)


def require_nccl_for(step: jax.stages.Compiled) -> None:
    """Raise `ValueError` if the step has an all-to-all that this NCCL lacks. All processes must call this."""
    with agreement():
        if (problem := nccl.describe_old_version()) and collectives(step.as_text() or "")["all-to-all"]:
            raise ValueError(f"{problem}.")
