"""Selects JAX's platform, joins the processes of a run by `jax.distributed`, and exits without deadlock."""

import glob
import importlib.util
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NoReturn

import jax

from crossover_jax.backends.accelerators import ACCELERATORS, TPUS
from crossover_jax.commands.exits import exit_at_once
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.spare_devices import spare_devices
from crossover_jax.trainer.quoting import for_terminal

SLURM_GPUS = ("SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS", "SLURM_JOB_GPUS")  # a count, and lists of ids
TPU_START_SECONDS = 60  # JAX itself warns of missing hosts after this time


def has_accelerator() -> bool:
    """Whether this machine has the device file of a GPU or a TPU, whatever JAX is installed."""
    return any(map(glob.glob, ACCELERATORS))


def slurm_gpus() -> str | None:
    """Return the environment variable by which Slurm gives this process GPUs, as "NAME=VALUE", or None."""
    if os.environ.get("SLURM_GPUS_ON_NODE") == "0":
        return None
    return next((f"{name}={os.environ[name]}" for name in SLURM_GPUS if os.environ.get(name)), None)


def has_only_cpus() -> bool:
    """Whether this machine is known, without starting JAX, to have no accelerator, and JAX_PLATFORMS is unset."""
    return sys.platform == "linux" and "JAX_PLATFORMS" not in os.environ and not has_accelerator() and not slurm_gpus()


def choose_platform() -> None:
    """Tell JAX to use the CPU on a machine without accelerators, before its first use.

    libtpu, with which the preflight compiles, prints a dozen lines of complaints when JAX looks for a TPU in vain.
    """
    if has_only_cpus():
        jax.config.update("jax_platforms", "cpu")


def take_cpu() -> None:
    """Make JAX use the CPU, which leaves the accelerators to a run that may be training. Call it before JAX starts."""
    jax.config.update("jax_platforms", "cpu")


def share_accelerator() -> None:
    """Start JAX without preallocating GPU memory, since a run may be training, and fall back to the CPU."""
    choose_platform()
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    try:
        require_whole_tpu_slice()
        jax.devices()
    except RuntimeError as error:  # a TPU serves one process
        cause = str(error).partition("\n")[0]
        print(f"WARNING: computing on the CPU, because the accelerator cannot be used: {cause}", file=sys.stderr)
        take_cpu()


def require_whole_tpu_slice() -> None:
    """Raise `RuntimeError` if this process runs alone on one host of a multi-host TPU slice.

    The TPU runtime would wait for the other hosts for ever.
    """
    platforms = jax.config.values["jax_platforms"] or "tpu"
    if "tpu" not in platforms or jax.distributed.is_initialized():
        return
    if "," in os.environ.get("TPU_WORKER_HOSTNAMES", ""):  # set by GKE
        raise RuntimeError("this is one of several hosts of a TPU slice.")
    if importlib.util.find_spec("libtpu") is None or not any(map(glob.glob, TPUS)):
        return
    try:  # start the TPU in a subprocess, because the wait cannot be interrupted
        start = [sys.executable, "-P", "-c", "import jax; jax.devices()"]
        subprocess.run(start, capture_output=True, timeout=TPU_START_SECONDS)
    except subprocess.TimeoutExpired:
        raise RuntimeError(
            f"the TPU has not started in {TPU_START_SECONDS} s, as on one of several hosts of a slice. "
            "JAX_PLATFORMS=cpu spares this wait."
        ) from None


def require_joined() -> None:
    """Raise `ValueError` if the run has several processes, but `jax.distributed` is not initialized.

    The TPU runtime can join hosts by itself, but orbax needs JAX's coordinator to save checkpoints.
    """
    if jax.process_count() > 1 and not jax.distributed.is_initialized():
        raise ValueError(
            f"the {jax.process_count()} processes of this run must be joined by `jax.distributed` to save checkpoints: "
            "pass --distributed=yes on every host, or in Python first call `jax.distributed.initialize()`."
        )


def join(
    coordinator: str | None = None,
    num_processes: int | None = None,
    process_id: int | None = None,
    *,
    distributed: str = "auto",
    initialization_timeout: int = 300,
    heartbeat_timeout: int = 100,
) -> None:
    """Join the other processes, before the first use of JAX. Does nothing for a single process.

    To join by hand, pass all of `coordinator` ("host:port", where process 0 listens), `num_processes` and `process_id`.
    Otherwise `distributed` decides. With "yes", `jax.distributed` finds the cluster (TPU pods, Slurm, Open MPI,
    Kubernetes); "auto" does so if Slurm or Open MPI started more than one task; "no" never does.

    A process without a heartbeat for `heartbeat_timeout` seconds counts as dead, and all others end with an error.
    `initialization_timeout` is the maximum wait for all processes, in seconds. Raises `ValueError` if only some of the
    three flags are set, if `process_id` is out of range, and if JAX cannot join the others.
    """
    keep_xla_caches_off_buckets()
    by_hand = {"--coordinator": coordinator, "--num_processes": num_processes, "--process_id": process_id}
    missing = [name for name, value in by_hand.items() if value is None]
    if missing and len(missing) < len(by_hand):
        raise ValueError(f"{', '.join(by_hand)} must be given together, got no {' and no '.join(missing)}.")
    if num_processes is not None and process_id is not None and not 0 <= process_id < num_processes:
        raise ValueError(f"--process_id must be in 0..{num_processes - 1}, got {process_id}.")
    if distributed == "no" or (missing and distributed == "auto" and not was_launched()):
        return
    if process_id == 0 and coordinator is not None:  # JAX would end the process without a Python error
        require_address("--coordinator", coordinator, host="")
    jax.config.update("jax_cpu_collectives_implementation", "gloo")  # for CPU devices; others have their own
    if os.environ.get("JAX_COORDINATOR_BIND_ADDRESS", "").startswith("localhost:"):  # so no other host can join
        _keep_gloo_on_loopback()
    try:
        # In a thread, because Python handles no signal while it waits for the others in native code.
        ThreadPoolExecutor(1).submit(
            jax.distributed.initialize,
            coordinator,
            num_processes,
            process_id,
            # With explicit flags, skip JAX's Slurm detection, which would give each process only one GPU.
            cluster_detection_method=None if missing else "deactivate",
            initialization_timeout=initialization_timeout,
            heartbeat_timeout_seconds=heartbeat_timeout,
            shutdown_timeout_seconds=heartbeat_timeout,
        ).result()
    except (ValueError, RuntimeError) as error:  # JAX supports only Open MPI 4, or Open MPI 5 with mpi4py
        hint = f"; pass {', '.join(by_hand)} yourself" if missing else ""
        raise ValueError(f"cannot join the other processes: {error}{hint}") from error


def _keep_gloo_on_loopback() -> None:
    """Make Gloo listen on the loopback, and not at the address of this host's name. JAX has no option for that."""
    from jaxlib import _jax

    on_loopback = partial(_jax.make_gloo_tcp_collectives, hostname="127.0.0.1")
    changes.set_attribute(_jax, "make_gloo_tcp_collectives", on_loopback)


def keep_xla_caches_off_buckets() -> None:
    """Turn XLA's own caches off if JAX's compilation cache is in a bucket. Call it before the first compilation.

    JAX puts them into the same folder, and XLA's compiler for GPUs can only open local files.
    """
    if "://" in str(jax.config.values["jax_compilation_cache_dir"]):
        changes.set_jax_option("jax_persistent_cache_enable_xla_caches", "none")


def avoid_cache_on_cpus() -> None:
    """Turn JAX's compilation cache off if this run has several CPU devices. Call it before the first compilation.

    XLA:CPU orders collectives by a resource that they all use. In a program that is read from the cache, collectives
    inside a loop or conditional get a different resource (jaxlib 0.10.2), so they can meet the wrong partner, and hang
    or abort. A run on spare (virtual) CPU devices decides by inspecting its step instead: see `planning.cores`.
    """
    if jax.default_backend() == "cpu" and jax.device_count() > 1 and not spare_devices():
        changes.set_jax_option("jax_enable_compilation_cache", False)


def compile_alike_on_cpus() -> None:
    """Keep source locations out of the programs of several CPU processes. Call it before the first compilation.

    With jaxlib 0.12.1, their collectives meet only if the programs have the same fingerprint, which covers the files
    and lines of the call stack. Hosts that have Python or the package in different folders would wait for ever.
    """
    if jax.default_backend() == "cpu" and jax.process_count() > 1:
        changes.set_jax_option("jax_traceback_in_locations_limit", 0)


def require_address(flag: str, address: str, host: str | None = None) -> None:
    """Raise `ValueError` unless this process can listen on the port of `address`, at its host or at `host`."""
    address_host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"`{flag}` must be HOST:PORT, got {address!r}.")
    host = address_host.strip("[]") if host is None else host
    try:
        family, *_, socket_address = socket.getaddrinfo(host or "0.0.0.0", port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as servers do: closed connections may linger
            probe.bind(socket_address)
    except OSError as error:
        raise ValueError(
            f"`{flag}` must be a free port at an address of this machine, got {address} ({error.strerror}): name "
            "another, or end the program that has it."
        ) from None


def was_launched() -> bool:
    """Whether Slurm or Open MPI started this process as one of several tasks."""
    tasks = os.environ.get("SLURM_STEP_NUM_TASKS", os.environ.get("OMPI_COMM_WORLD_SIZE", "1"))
    return int(tasks) > 1


def leave(code: int | str) -> NoReturn:
    """Exit like `sys.exit`. With several processes, skip Python's shutdown, which could deadlock."""
    if isinstance(code, str):
        code = for_terminal(code)
    if jax.process_count() == 1:
        sys.exit(code)
    if isinstance(code, str):
        print(f"process {jax.process_index()}: {code}", file=sys.stderr)
        code = 1
    exit_at_once(code)
