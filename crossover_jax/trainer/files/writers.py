"""Lets processes on many hosts write the same thing at once: each works apart, and publishes by one rename.

Nothing here depends on `flock`, which is local to a host on GPFS and on some mounts of Lustre and NFS, and missing on
others. A lock only saves work.
"""

import contextlib
import errno
import os
import pathlib
import re
import shutil
import socket
import sys
import time
import zlib
from collections.abc import Callable, Iterator

import filelock

from crossover_jax.trainer.quoting import one_line

# Hidden, so that users' patterns do not match it.
UNFINISHED = re.compile(r"\.(?P<pids>[0-9a-f]{8})-(?P<pid>\d{1,9})-(?P<started>\d*)-[0-9a-f]{16}\.new")
SILENCE = 24 * 3600  # seconds without a write, after which a writer on another host counts as dead


def build_once(
    target: pathlib.Path,
    fill: Callable[[pathlib.Path], None],
    activity: str,
    is_whole: Callable[[pathlib.Path], bool] = pathlib.Path.exists,
) -> None:
    """Create a cache's folder `target` from what `fill` writes into an empty one, unless it `is_whole` already.

    `activity` is that of `file_lock`. Raises `OSError`.
    """
    if is_whole(target):
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    with file_lock(target.with_suffix(".lock"), activity), unfinished(target.parent) as own:
        if is_whole(target):
            return
        own.mkdir()
        fill(own)
        if target.exists() and not is_whole(target):
            _discard(target)
        keep_first(own, target)


def keep_first(own: pathlib.Path, target: pathlib.Path) -> None:
    """Publish a file or a flat folder as `target`, unless another writer was first: its readers may have begun."""
    for path in own.iterdir() if own.is_dir() else [own]:
        with open(path, "rb") as file:
            os.fsync(file.fileno())  # a preempted machine loses data that are not yet on its disk
    try:
        if own.is_dir() or not _link(own, target):
            own.rename(target)
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
            raise


@contextlib.contextmanager
def unfinished(parent: pathlib.Path) -> Iterator[pathlib.Path]:
    """Provide a new path in `parent` for this writer's file or folder, and delete what is there after the block.

    It first deletes what killed writers have left in `parent`.
    """
    with contextlib.suppress(OSError):
        for name in os.listdir(parent):
            with contextlib.suppress(OSError):  # another process has just deleted it
                if _is_abandoned(parent / name):
                    _discard(parent / name)
    own = _make_name(parent)
    try:
        yield own
    finally:
        _delete(own)


@contextlib.contextmanager
def file_lock(path: pathlib.Path, activity: str) -> Iterator[None]:
    """Take turns with the processes that a lock on `path` excludes, which may be none.

    If the lock is taken, this prints "waiting for another process that <activity>".
    """
    lock = filelock.FileLock(path, fallback_to_soft=False)  # a soft lock would outlive a killed process
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):  # a file system without locks
            try:
                held.enter_context(lock.acquire(blocking=False))
            except filelock.Timeout:
                print(f"waiting for another process that {one_line(activity)}", file=sys.stderr, flush=True)
                held.enter_context(lock.acquire())
        yield


def kernel() -> str:
    """Identify this host and, on Linux, its boot."""
    with contextlib.suppress(OSError):
        return f"{socket.gethostname()} {pathlib.Path('/proc/sys/kernel/random/boot_id').read_text().strip()}"
    return socket.gethostname()


def pid_namespace() -> str | None:
    """Identify the host, boot and container within which this process's id is valid."""
    with contextlib.suppress(OSError):
        return f"{kernel()} {os.readlink('/proc/self/ns/pid')}"
    return None


def start_of(pid: int) -> str:
    """Return when a process began, which tells it from a later one with its id. Empty if that is unknown."""
    with contextlib.suppress(OSError):
        state, *fields = pathlib.Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
        return "ended" if state == "Z" else fields[18]
    return ""


def is_running(pid: int, started: str) -> bool:
    """Return whether a process of this PID namespace still runs. `started` is its `start_of`."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # the process exists, but belongs to another user
        pass
    return not started or start_of(pid) in ("", started)


def _link(own: pathlib.Path, target: pathlib.Path) -> bool:
    """Move a file without replacing another, which a rename would. False on a file system without hard links."""
    try:
        os.link(own, target)
    except OSError as error:
        return isinstance(error, FileExistsError) or target.exists()
    own.unlink()  # at once, since it changes the `st_ctime` by which readers notice an edit
    return True


def _hash_namespace() -> str:
    return f"{zlib.crc32(repr(pid_namespace()).encode()):08x}"


def _make_name(parent: pathlib.Path) -> pathlib.Path:
    return parent / f".{_hash_namespace()}-{os.getpid()}-{start_of(os.getpid())}-{os.urandom(8).hex()}.new"


def _is_abandoned(path: pathlib.Path) -> bool:
    """Return whether `path` is the unfinished work of a writer that has died."""
    if (writer := UNFINISHED.fullmatch(path.name)) is None:
        return False
    if pid_namespace() is not None and writer["pids"] == _hash_namespace():
        return not is_running(int(writer["pid"]), writer["started"])
    return all(each.lstat().st_mtime < time.time() - SILENCE for each in (path, *path.rglob("*")))


def _discard(path: pathlib.Path) -> None:
    """Delete what others may use. It is renamed first, so that nobody publishes or reads a part of it."""
    with contextlib.suppress(FileNotFoundError):
        _delete(path.rename(_make_name(path.parent)))


def _delete(path: pathlib.Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
    shutil.rmtree(path, ignore_errors=True)
