"""Creates devices for compiling ahead of time without the hardware.

GPUs need JAX's CUDA plugin and `ptxas`, but no driver. TPUs need libtpu.
"""

from typing import Any, NamedTuple

import jax
from jax.experimental import topologies

from crossover_jax.trainer.hardware.gpus import GPUS, Gpu, parse_topology


class NoCompiler(RuntimeError):
    """The compiler for these devices is not installed."""


class _Multiprocessor(NamedTuple):
    """The resources of one streaming multiprocessor (SM) of a GPU."""

    float32_units: int
    threads: int
    shared_memory_kib: int
    shared_memory_per_block_kib: int


_MULTIPROCESSORS = {  # by compute capability
    (7, 5): _Multiprocessor(64, 1024, 64, 64),
    (8, 0): _Multiprocessor(64, 2048, 164, 163),
    (8, 6): _Multiprocessor(128, 1536, 100, 99),
    (8, 9): _Multiprocessor(128, 1536, 100, 99),
    (9, 0): _Multiprocessor(128, 2048, 228, 227),
}


def gpu_devices(topology: str) -> list[jax.Device]:
    """Create compile-only GPUs for a topology such as "h100:4x8", with one process per host.

    Raises `ValueError` for a topology that is not known, and `NoCompiler`.
    """
    card, num_hosts, gpus_per_host = parse_topology(topology)
    try:
        description = topologies.get_topology_desc(
            platform="cuda", topology=f"{num_hosts}x1x{gpus_per_host}", target_config=_target_config(GPUS[card])
        )
    except NotImplementedError:
        raise NoCompiler(
            "compiling for GPUs needs JAX's CUDA plugin, which exists for Linux and needs no GPU: "
            "pip install 'crossover_jax[preflight-gpu]'."
        ) from None
    return list(description.devices)


def tpu_devices(topology: str, num_slices: int = 1) -> list[jax.Device]:
    """Create compile-only TPUs for slices in libtpu's notation, such as "v5e:16x16"."""
    slices = {"num_slices": num_slices} if num_slices > 1 else {}
    try:
        return list(topologies.get_topology_desc(platform="tpu", topology_name=topology, **slices).devices)
    except RuntimeError as error:
        if "TPU support not installed" not in str(error):
            raise
        raise NoCompiler(
            f"compiling for the TPUs {topology} needs libtpu: pip install 'crossover_jax[preflight]'. For GPUs, pass "
            "a topology such as --topology=h100:1x8."
        ) from None


def attention_options(device: jax.Device) -> dict[str, Any]:
    """Return the XLA options that cuDNN's attention needs if `device` is a compile-only GPU.

    With JAX 0.12, XLA otherwise asks cuDNN to build the kernel, and fails. The options also stop XLA from using cuDNN
    for convolutions, so use them only for language models.
    """
    if device.platform != "gpu" or device in jax.devices() or jax.__version_info__ < (0, 11):
        return {}
    return {"xla_gpu_experimental_disable_binary_libraries": True}


def _target_config(gpu: Gpu) -> str:
    """Describe a GPU as the text of a `GpuTargetConfigProto`, which XLA would otherwise get from the driver."""
    major, minor = gpu.compute_capability
    multiprocessor = _MULTIPROCESSORS[gpu.compute_capability]
    return f"""
        platform_name: "CUDA"
        device_description_str: "{gpu.device_kind}"
        runtime_version {{ major: 12 minor: 8 }}
        dnn_version_info {{ major: 9 minor: 8 }}
        gpu_device_info {{
            cuda_compute_capability {{ major: {major} minor: {minor} }}
            core_count: {gpu.multiprocessors}
            fpus_per_core: {multiprocessor.float32_units}
            clock_rate_ghz: {gpu.clock_ghz}
            threads_per_warp: 32
            threads_per_block_limit: 1024
            threads_per_core_limit: {multiprocessor.threads}
            registers_per_block_limit: 65536
            registers_per_core_limit: 65536
            shared_memory_per_block: 49152
            shared_memory_per_block_optin: {multiprocessor.shared_memory_per_block_kib * 1024}
            shared_memory_per_core: {multiprocessor.shared_memory_kib * 1024}
            block_dim_limit_x: 2147483647
            block_dim_limit_y: 65535
            block_dim_limit_z: 65535
            device_memory_size: {gpu.memory_bytes}
            memory_bandwidth: {gpu.gigabytes_per_second * 10**9}
            l2_cache_size: {gpu.l2_cache_mib * 2**20}
        }}
    """
