"""Compile-only GPUs for tests.

The compiler lies in a folder of its own in the environment. In site-packages, JAX would load it in every process, and
complain there about the missing driver.
"""

import functools
import importlib
import importlib.util
import os
import pathlib
import re
import sys

import jax
from jax._src import lib  # JAX looks for ptxas only while it is imported

from crossover_jax.trainer.hardware import compile_only
from tests.needs import skip_or_fail_in_ci

COMPILER = pathlib.Path(sys.prefix) / "gpu-compiler"


def gpu_devices(topology):
    """Return compile-only GPU devices. Without the compiler the test is skipped, and in CI it fails."""
    try:
        return compile_only.gpu_devices(topology)
    except compile_only.NoCompiler:
        skip_or_fail_in_ci("it compiles for GPUs, which needs `make gpu-compiler` and the marker `gpus`")


def compiler_environment():
    """Return environment variables with which a process finds the GPU compiler, as with `preflight-gpu`."""
    gpu_devices("h100")
    return os.environ | {"PYTHONPATH": os.pathsep.join([str(pathlib.Path(__file__).parents[1]), str(COMPILER)])}


def all_reduce_operations(text):
    """Return the dtypes and reductions of a compiled program's all-reduces, such as ("f32", "add")."""
    reducers = set(re.findall(r" all-reduce(?:-start)?\(.*to_apply=%?([\w.-]+)", text))
    return {
        re.search(rf"\n%?{re.escape(name)} \(.*?ROOT \S+ = (\w+)\S* (\w+)", text, re.S).groups() for name in reducers
    }


@functools.cache
def load_compiler():
    """Load JAX's CUDA plugin. This runs before each test with the marker `gpus`."""
    if not COMPILER.is_dir() or importlib.util.find_spec("jax_cuda12_plugin"):
        return
    jax.devices()  # JAX's own search for plugins is over, so it cannot load this one a second time
    sys.path.append(str(COMPILER))
    lib.cuda_path = str(COMPILER / "nvidia" / "cuda_nvcc")
    importlib.import_module("jax_plugins.xla_cuda12").initialize()
