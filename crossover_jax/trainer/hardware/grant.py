"""Checks that JAX has found the accelerators that a scheduler granted to this job.

A job that silently fell back to the CPU would keep them idle until its time limit.
"""

import os
import sys

import jax

from crossover_jax.backends.accelerators import INSTALL
from crossover_jax.trainer.processes.join import has_accelerator, slurm_gpus


def require_granted_accelerators() -> None:
    """Raise `ValueError` if the job has accelerators and JAX has none, unless the user has asked for the CPU.

    This must not wait for other processes: those that have found their devices may already be waiting for this process.
    """
    platforms = jax.config.values["jax_platforms"] or jax.config.values["jax_platform_name"] or ""
    if platforms.startswith("cpu"):
        return
    # ",cpu" was added by `allow_cpu_backend`, not by the user.
    if platforms == f"{os.environ.get('JAX_PLATFORMS')},cpu":
        platforms = platforms.removesuffix(",cpu")
    grant = f"JAX_PLATFORMS is {platforms}" if platforms and "cpu" not in platforms else _describe_grant()
    if grant is None:
        return
    cause = ""
    try:
        if jax.default_backend() != "cpu":
            return
    except (RuntimeError, AssertionError) as error:  # JAX raises `AssertionError` if it has skipped every platform
        cause = f" JAX says: {error}" if str(error) else ""
    raise ValueError(
        f"{grant}, but the JAX of {sys.executable} finds no GPU or TPU: {INSTALL}. To train on CPUs all the same, "
        f"set JAX_PLATFORMS=cpu.{cause}"
    )


def _describe_grant() -> str | None:
    """Describe which scheduler gave this job accelerators; None if none did, or if they are hidden on purpose."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    if gpus := slurm_gpus():
        return f"Slurm has given this job GPUs ({gpus})"
    if has_accelerator() and "KUBERNETES_SERVICE_HOST" in os.environ:  # a pod sees only the devices that it asked for
        return "Kubernetes has given this pod accelerators"
    if has_accelerator() and os.environ.get("CROSSOVER_JAX_GPUS", "0") != "0":
        return f"the launch file has GPUS={os.environ['CROSSOVER_JAX_GPUS']}"
    return None
