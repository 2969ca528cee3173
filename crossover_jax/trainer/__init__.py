"""The trainer: everything that a run needs around the library. It needs the extra `trainer`."""

import glob
import os
import sys

import jax

# libtpu, with which the preflight compiles, prints a dozen lines of complaints when JAX looks for a TPU and finds none.
ACCELERATORS = ("/dev/accel*", "/dev/vfio/[0-9]*", "/dev/nvidia[0-9]*", "/dev/kfd", "/dev/dxg")
if sys.platform == "linux" and "JAX_PLATFORMS" not in os.environ and not any(map(glob.glob, ACCELERATORS)):
    jax.config.update("jax_platforms", "cpu")
