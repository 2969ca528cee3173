"""Sets up JAX's persistent compilation cache in a private folder, with a size limit and checksums.

For each program JAX writes KEY-cache and then KEY-atime. It never replaces an entry that a killed process left half
written, and with zstd it does not notice a flipped bit. So we add KEY-crc32, and delete entries that do not match it.
Where locks are local to a host, JAX may read an entry that another is writing. That fails, and it compiles.

`JAX_ENABLE_COMPILATION_CACHE=false` turns the cache off. If the user names a folder in `JAX_COMPILATION_CACHE_DIR`, it
is used without our size limit and checksums.
"""

import contextlib
import os
import pathlib
import platform
import stat
import zlib
from typing import Any

import filelock
import jax
import numpy as np
from jax.experimental.compilation_cache.compilation_cache import reset_cache

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.sharing import is_shared
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.join import keep_xla_caches_off_buckets

MAX_BYTES = 2**28  # every start of a run reads the whole cache to verify its checksums
MAX_ENTRIES = 500  # JAX scans all entries each time it writes one
LOCK_SECONDS = 3
DIRECTORY_OPTION = "jax_compilation_cache_dir"
ENABLE_OPTION = "jax_enable_compilation_cache"
DEFAULTS = {  # option name -> (JAX's default, our default)
    "jax_compilation_cache_max_size": (-1, MAX_BYTES),
    "jax_persistent_cache_min_compile_time_secs": (1.0, 0.04),  # a single operation compiles faster than it is stored
    # XLA's own caches have neither a bound nor checksums.
    "jax_persistent_cache_enable_xla_caches": ("xla_gpu_per_fusion_autotune_cache_dir", "none"),
}
CPU_INFO = pathlib.Path("/proc/cpuinfo")
CPU_FIELDS = ("model name", "flags", "CPU part", "Features")  # of x86, and of Arm


def use_compilation_cache() -> pathlib.Path | None:
    """Enable the compilation cache where that is safe, until the current `changes.scope` ends.

    Returns the folder that we manage, or None if the cache is off or the user has configured it.
    """
    changes.undo_later(reset_cache)  # JAX reads its options only once
    processes.avoid_cache_on_cpus()
    keep_xla_caches_off_buckets()
    changes.ignore_warnings("flock not supported", UserWarning)  # JAX's lock and ours then fall back to a marker file
    needs_default_folder = jax.config.values[ENABLE_OPTION] and jax.config.values[DIRECTORY_OPTION] is None
    # Several processes need a shared folder: see `turn_off_unless_shared`.
    folder = _open_folder() if needs_default_folder and jax.process_count() == 1 else None
    if folder is not None:
        for name, value in _cache_options(folder).items():
            changes.set_jax_option(name, value)
    reset_cache()
    return folder


def turn_off_unless_shared() -> None:
    """Turn the user's compilation cache off unless all processes share its folder.

    All processes must call this before they compile a model.

    Only process 0 writes the cache. If only that process found the compiled step in the cache, the others would wait
    for its share of XLA's autotuning on GPUs, for a day and without an error.
    """
    if jax.process_count() == 1:
        return
    directory = (jax.config.values[ENABLE_OPTION] and jax.config.values[DIRECTORY_OPTION]) or ""
    is_url = "://" in directory
    # Compare buckets by the hash of their URL. For a local folder, compare only whether one is set, because hosts may
    # mount the same folder under different paths.
    cache_id = zlib.crc32(directory.encode()) if is_url else int(bool(directory))
    cache_ids = processes.fetch(np.array([cache_id], np.uint32))
    if len(set(cache_ids.tolist())) == 1 and (is_url or not directory or is_shared(pathlib.Path(directory))):
        return
    processes.say(
        "WARNING: compiled programs are not kept: JAX_COMPILATION_CACHE_DIR must be one folder that all processes "
        f"share and process 0 can write, got {directory or None} here. Name a folder that all hosts mount, or a bucket."
    )
    changes.set_jax_option(ENABLE_OPTION, False)
    reset_cache()


def add_checksums(folder: pathlib.Path | None) -> None:
    """Write checksums for the cache's new entries, so that later runs can use them even if this one is killed."""
    if folder is None:
        return
    with contextlib.suppress(OSError), _cache_lock(folder):
        for access_time in folder.glob("*-atime"):
            key = access_time.name.removesuffix("-atime")
            if not (folder / f"{key}-crc32").exists():
                (folder / f"{key}-crc32").write_bytes(_checksum(folder / f"{key}-cache"))


def _cache_options(folder: pathlib.Path) -> dict[str, Any]:
    """Return the JAX options for a cache in `folder`, without those that the user has set."""
    options: dict[str, Any] = {DIRECTORY_OPTION: os.fspath(folder)}
    for name, (jax_default, ours) in DEFAULTS.items():
        if jax.config.values[name] == jax_default and name.upper() not in os.environ:
            options[name] = ours
    if jax.config.values["jax_compilation_cache_max_size"] == -1:  # without any bound, JAX writes no KEY-atime
        options.setdefault("jax_compilation_cache_max_size", 2**62)
    return options


def _open_folder() -> pathlib.Path | None:
    """Create the private cache folder and delete old and damaged entries. Return None if it cannot be used."""
    try:
        folder = (cache.folder() / f"compiled-{_hash_user_and_cpu()}").resolve()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        _require_private(folder)
        with _cache_lock(folder):
            _delete_old(folder)
            _delete_damaged(folder)
    except (OSError, RuntimeError) as error:  # `RuntimeError`: no home folder
        processes.say(f"compiled programs are not kept ({error}); {cache.VARIABLE} names another folder for them")
        return None
    return folder


def _hash_user_and_cpu() -> str:
    """Return a hash of the user and the CPU, for the name of the cache folder.

    Hosts may share a home folder, and XLA:CPU compiles for the instructions and cores that it finds.
    """
    lines = CPU_INFO.read_text().splitlines() if CPU_INFO.exists() else [f"model name: {platform.node()}"]
    processor = sorted({line for line in lines if line.startswith(CPU_FIELDS)})
    num_cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return processes.digest(repr((os.getuid(), platform.machine(), processor, num_cores)).encode())


def _require_private(folder: pathlib.Path) -> None:
    """Raise `PermissionError` if others can enter or replace the folder, which would let them run code here."""
    status = folder.stat()
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(f"{folder} is open to other users")
    for parent in folder.parents:
        status = parent.stat()
        others = stat.S_IWOTH if status.st_gid == os.getgid() else stat.S_IWOTH | stat.S_IWGRP
        if status.st_mode & others and not status.st_mode & stat.S_ISVTX:
            raise PermissionError(f"other users can write to {parent}")


def _cache_lock(folder: pathlib.Path) -> filelock.BaseFileLock:
    """Return the file lock that JAX holds while it reads or writes an entry."""
    return filelock.FileLock(folder / ".lockfile", timeout=LOCK_SECONDS)


def _delete_old(folder: pathlib.Path) -> None:
    """Evict the least recently used entries beyond `MAX_ENTRIES`."""
    by_last_use = sorted(folder.glob("*-atime"), key=lambda path: int.from_bytes(path.read_bytes(), "little"))
    for access_time in by_last_use[:-MAX_ENTRIES]:
        access_time.unlink()  # `_delete_damaged` then removes the entry's other files


def _delete_damaged(folder: pathlib.Path) -> None:
    """Delete the entries that are incomplete or do not match their checksum."""
    for key in {path.name.rpartition("-")[0] for path in folder.glob("*-*")}:
        entry, access_time, checksum = (folder / f"{key}-{kind}" for kind in ("cache", "atime", "crc32"))
        with contextlib.suppress(OSError):
            if access_time.exists() and checksum.read_bytes() == _checksum(entry):
                continue
        for path in (entry, access_time, checksum):
            path.unlink(missing_ok=True)


def _checksum(entry: pathlib.Path) -> bytes:
    return zlib.crc32(entry.read_bytes()).to_bytes(4)
