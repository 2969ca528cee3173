"""Sizes JAX's pool of device memory, and computes how much of it arrays and programs need.

The "pool" is the part of a device's memory that JAX's allocator reserves.
"""

import math
import os
import re
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.trainer.hardware.gpus import GIB, GPUS, Gpu, find_card
from crossover_jax.trainer.processes import changes

PyTree = Any
FRACTION_VARIABLES = ("XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION")  # JAX refuses both at once
POOL_FRACTION = 0.9  # fraction of GPU memory; CUDA's context, its kernels and NCCL's buffers need the rest
# The fraction of the pool that a run may plan to use. The rest allows for fragmentation: a program's temporaries need
# one contiguous block.
USABLE_FRACTION = 0.9


def enlarge_pool() -> None:
    """Raise JAX's share of GPU memory from 0.75 to `POOL_FRACTION`, unless the user has set it.

    Call this before JAX starts.
    """
    if not is_pool_chosen():
        changes.add_variable(FRACTION_VARIABLES[0], str(POOL_FRACTION))


def is_pool_chosen() -> bool:
    """Return whether an environment variable sets JAX's fraction of GPU memory."""
    has_policy = "xla_gpu_memory_fraction_policy" in os.environ.get("XLA_FLAGS", "")
    return has_policy or any(map(os.environ.get, FRACTION_VARIABLES))


def pool_fraction() -> float:
    """Return the fraction of GPU memory that JAX will take, by the environment or our default.

    Raises `ValueError` if the environment variable is not a positive number.
    """
    for name in FRACTION_VARIABLES:
        if text := os.environ.get(name):
            try:
                fraction = float(text)
            except ValueError:
                fraction = math.nan
            if not 0 < fraction < math.inf:
                raise ValueError(f"{name} must be a share of the GPU's memory, such as 0.9, got {text!r}.")
            return fraction
    return POOL_FRACTION


def compute_pool_bytes(gpu: Gpu) -> int:
    """Return the bytes of memory that JAX would take on this GPU."""
    return int(pool_fraction() * gpu.memory_bytes)


def memory_stats(device: jax.Device) -> dict[str, int]:
    """Return the counters of a device's allocator. Empty for a CPU, and for a device that this process cannot use."""
    try:
        return device.memory_stats() or {}
    except jax.errors.JaxRuntimeError:
        return {}


def available_memory(device: jax.Device) -> int | None:
    """Return the bytes that JAX may allocate on a real or compile-only device, or None if unknown."""
    if limit := memory_stats(device).get("bytes_limit"):
        return limit
    if device.platform == "tpu":
        return _tpu_memory(device)
    card = find_card(device.device_kind)
    return None if card is None else compute_pool_bytes(GPUS[card])


def _tpu_memory(device: jax.Device) -> int | None:
    """Read a TPU's memory size from the compiler's error for an oversized program."""
    huge = jax.ShapeDtypeStruct((2**40,), jnp.float32, sharding=NamedSharding(Mesh([device], "x"), P()))
    try:
        jax.jit(lambda x: x + 1).lower(huge).compile()
    except jax.errors.JaxRuntimeError as error:
        if match := re.search(r"available HBM \(([\d.]+)G\)", str(error)):
            return int(float(match[1]) * GIB)
    return None


def num_bytes(tree: PyTree) -> int:
    return sum(math.prod(leaf.shape) * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))


def bytes_per_chip(tree: PyTree) -> int:
    """Return the size in bytes of one device's shards of a pytree. A leaf without a sharding counts in full."""
    total = 0
    for leaf in jax.tree.leaves(tree):
        # Arrays in host memory have no sharding.
        sharding = getattr(leaf, "sharding", None)
        shape = leaf.shape if sharding is None else sharding.shard_shape(leaf.shape)
        total += math.prod(shape) * leaf.dtype.itemsize
    return total


def total_bytes(analysis: Any) -> int:
    """Return the device memory that a program needs, from its `memory_analysis()`. Donated arguments count once."""
    new_outputs = analysis.output_size_in_bytes - analysis.alias_size_in_bytes
    return analysis.argument_size_in_bytes + analysis.temp_size_in_bytes + new_outputs


def as_size(size: float | None) -> str:
    """Format a number of bytes in MiB or GiB.

    >>> as_size(3 * 2**19), as_size(149.6 * 2**30), as_size(None)
    ('1.5 MiB', '149.6 GiB', 'unknown')
    """
    if size is None:
        return "unknown"
    return f"{size / GIB:.1f} GiB" if size >= GIB else f"{size / 2**20:.4g} MiB"
