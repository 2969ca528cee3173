"""Lists what NCCL needs to overlap messages with compute, sets it, and finds what is missing.

All of it was read in the sources of NCCL 2.30 and XLA, and has not run on several GPUs (docs/overlap.md).
"""

import contextlib
import ctypes
import os
import re
import sys

import jax

from crossover_jax._base.checks import warn_caller

LAUNCH_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"
ENVIRONMENT = {
    # NCCL may hang unless all GPUs launch the collectives of two streams in one order.
    LAUNCH_ORDER: "1",
    # After any collective over all devices, as in an evaluation, XLA splits the other communicators from that one. If
    # they share its resources, NCCL runs them in turn.
    "NCCL_COMM_SPLIT_SHARE_RESOURCES": "0",
}
QUEUES = "CUDA_DEVICE_MAX_CONNECTIONS"
CHANNELS_PER_PEER, LEAST_CHANNELS = "NCCL_NCHANNELS_PER_NET_PEER", "NCCL_MIN_NCHANNELS"
VARIABLES = (*ENVIRONMENT, QUEUES, CHANNELS_PER_PEER, LEAST_CHANNELS)  # all that bear on overlap
OLDEST_VERSION = (2, 28)  # XLA calls `ncclAlltoAll` without asking whether the library has it
BATCHES_PER_KERNEL = 254  # an all-to-all between hosts takes one of NCCL's work batches for each peer and channel
_COLLECTIVE = re.compile(r"[ -](all-(reduce|gather|to-all)|reduce-scatter|collective-\w+)(-start)?\(")


def set_environment() -> None:
    """Prepare this process to overlap messages with compute on GPUs. Call it before the first collective.

    It sets NCCL's variables of `ENVIRONMENT`, unless you have set them. It also raises the limit of open files, because
    over TCP each connection to a peer takes up to 17 sockets. Without GPUs it does no harm, and it does not start JAX.
    NCCL reads its variables only once, so after a collective this leaves them unset, and warns.
    """
    if _is_too_late():
        warn_caller(f"`set_environment` cannot prepare NCCL for overlap, because {_describe_late_variables()}.")
    else:
        os.environ.update(find_unset_variables())
    if sys.platform == "linux":
        import resource  # Windows has none

        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        with contextlib.suppress(ValueError, OSError):  # the kernel may allow fewer files than the hard limit says
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def set_environment_if_early() -> None:
    """Call `set_environment` if JAX has GPUs and it is not too late. Otherwise only a step that overlaps will warn."""
    if jax.default_backend() == "gpu" and not _is_too_late():
        set_environment()


def has_compiled_collective() -> bool:
    """Whether JAX holds a program with a collective between GPUs. NCCL cannot be asked whether it has run one."""
    # JAX imports its plugin when it starts. Asking for devices would start it, before `jax.distributed.initialize`.
    if not any(name.startswith("jax_plugins.xla_cuda") for name in list(sys.modules)) or jax.default_backend() != "gpu":
        return False
    programs = jax.local_devices()[0].client.live_executables()
    return any(_COLLECTIVE.search(module.to_string()) for program in programs for module in program.hlo_modules())


def _is_too_late() -> bool:
    return bool(find_unset_variables()) and has_compiled_collective()


def _describe_late_variables() -> str:
    settings = " ".join(f"{name}={value}" for name, value in find_unset_variables().items())
    return (
        f"an earlier collective has started NCCL with defaults that can hang or make compute wait: set {settings}, or "
        "call `crossover_jax.gpus.set_environment()`, before JAX starts"
    )


def find_unset_variables() -> dict[str, str]:
    """Return the entries of `ENVIRONMENT` that this process lacks. A value that the user has set is left alone."""
    return {name: value for name, value in ENVIRONMENT.items() if name not in os.environ}


def read_version() -> tuple[int, int, int] | None:
    """Return the version of the NCCL that JAX calls, or None without NVIDIA's GPUs.

    The library itself is asked, because a container or PyTorch may have brought another one than pip lists.
    """
    if jax.default_backend() != "gpu":
        return None
    code = ctypes.c_int()
    try:  # by this name, the loader returns the library that JAX's plugin has loaded
        ctypes.CDLL("libnccl.so.2").ncclGetVersion(ctypes.byref(code))
    except OSError:
        return None
    return code.value // 10_000, code.value // 100 % 100, code.value % 100


def describe_old_version() -> str | None:
    """Say what to do if NCCL is too old for an all-to-all. Returns None if it is not."""
    version = read_version()
    if version is None or version >= OLDEST_VERSION:
        return None
    oldest = ".".join(map(str, OLDEST_VERSION))
    return (
        f"NCCL must be {oldest} or later for an all-to-all, as in overlapped gossip, DiLoCo and FSDP, got "
        f"{'.'.join(map(str, version))}: run `pip install 'nvidia-nccl-cu12>={oldest}'`, or cu13 for CUDA 13"
    )


def find_obstacles(num_workers: int) -> list[str]:
    """List what in this process's NCCL and environment hinders overlap, each with its remedy.

    `num_workers` is the size of the step's all-to-all, or 0 without one. Call `set_environment_if_early` first.
    """
    obstacles = [problem] if (problem := describe_old_version()) else []
    if find_unset_variables():
        obstacles.append(_describe_late_variables())
    if os.environ.get(QUEUES) == "1":
        obstacles.append(f"{QUEUES}=1 gives each GPU one queue, in which compute may wait behind a message: unset it")
    name, channels_per_peer = CHANNELS_PER_PEER, _read_count(CHANNELS_PER_PEER)
    if not channels_per_peer and _read_count(LEAST_CHANNELS) >= 32:
        name, channels_per_peer = LEAST_CHANNELS, 4  # NCCL's own choice for cards of 400 Gbit/s
    if num_workers * channels_per_peer > BATCHES_PER_KERNEL:
        obstacles.append(
            f"{name}={os.environ[name]} may split the all-to-all of {num_workers} workers into kernels, for which "
            "compute waits: unset it"
        )
    return obstacles


def _read_count(variable: str) -> int:
    """Return the number in an environment variable, or 0 if it holds none."""
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else 0
