"""Lists the device files of GPUs and TPUs, and advises users whose accelerator JAX leaves idle."""

import os

import jax

TPUS = ("/dev/accel*", "/dev/vfio/[0-9]*")
ACCELERATORS = (*TPUS, "/dev/nvidia[0-9]*", "/dev/kfd", "/dev/dxg")  # device files
ONE_TPU_CHIP = {
    "TPU_CHIPS_PER_PROCESS_BOUNDS": "1,1,1",
    "TPU_PROCESS_BOUNDS": "1,1,1",
    "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
}
INSTALL = "pip install 'crossover_jax[cuda12]' (or [cuda13], [tpu]); if you have, check the driver"


def advice_if_idle() -> str:
    """Return advice for a process that computes on the CPU although its machine has an accelerator."""
    if jax.default_backend() != "cpu":
        return "leave `devices` out to use it"
    if os.environ.get("JAX_PLATFORMS"):
        return f"to use it, run without JAX_PLATFORMS={os.environ['JAX_PLATFORMS']}, which `launch` sets too"
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return "CUDA_VISIBLE_DEVICES hides it"
    return INSTALL
