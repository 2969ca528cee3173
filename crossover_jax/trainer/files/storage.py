"""Where a running job keeps its files: in a folder on a disk, or in a bucket.

Metrics, events and logs grow line by line, and a bucket cannot append. So they are always written to a folder of this
machine, `local`. On a disk that is the run's folder itself. For a bucket it is a temporary one, whose files are
uploaded whenever they have changed. Checkpoints are written directly to `root`, the folder that the user named.
"""

import contextlib
import os
import pathlib
import re
import shutil
import tempfile
import threading
from collections.abc import Iterator
from typing import Protocol

import filelock

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import buckets, lease
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.workdir import CONFIG, METRICS, ORIGINS, WANDB_ID, require_outside_checkpoints

LOCK = "lock"
LEASE = "lease"  # keeps out other hosts, which the lock may not
# Seconds to retry a request at the end of a run: longer than a rate limit, shorter than a preemption notice.
LAST_PATIENCE = 10.0


class Storage(Protocol):
    """One process's access to the folder of a run."""

    @property
    def root(self) -> RunPath:
        """The folder that the user named."""

    @property
    def local(self) -> pathlib.Path:
        """The local folder into which this process writes logs and metrics."""

    def lock(self) -> None:
        """Lock the run's folder and fetch its earlier metrics. One process per folder calls it. Raises `ValueError`."""

    def start(self) -> None:
        """Begin to write to `root`, now that the run is known to have the lock."""

    def sync(self) -> None:
        """Flush the command and the metrics so far to `root`. Raises `BucketError`, also if the lock was lost."""

    def close(self) -> None:
        """Write what is left, and release the lock."""


def open_storage(workdir: str | os.PathLike) -> Storage:
    """Open a run's folder on a disk or in a bucket, creating it if needed. Raises `ValueError` or `BucketError`."""
    root = run_path("workdir", workdir)
    if is_bucket(root) and re.search(r"[][*?#%]", str(root)):
        raise ValueError(
            f"`workdir` in a bucket must have none of [ ] * ? # %, which orbax and the bucket's clients do not take "
            f"literally, got {root}: name another folder."
        )
    require_outside_checkpoints("workdir", root)
    if is_bucket(root):
        return Bucket(root)
    return Disk(pathlib.Path(root))


def is_in_use(workdir: pathlib.Path) -> bool:
    """Tell without waiting whether a run on any host seems to hold this folder on a disk."""
    lock = _make_lock(workdir)
    try:
        has_flock = _try_acquire(lock)
    except filelock.Timeout:
        return True
    lock.release()
    (workdir / LOCK).touch()  # to read the file system's clock
    return lease.DiskLease(workdir / LEASE, has_flock=has_flock).is_held(now=(workdir / LOCK).stat().st_mtime)


def _make_lock(workdir: pathlib.Path) -> filelock.BaseFileLock:
    # A soft lock would outlive a killed run, and keep its restart on another host out.
    return filelock.FileLock(workdir / LOCK, blocking=False, thread_local=False, fallback_to_soft=False)


def _try_acquire(lock: filelock.BaseFileLock) -> bool:
    """Take a lock, or return False on a file system without locks. Raises `filelock.Timeout` if it is taken."""
    try:
        lock.acquire()
    except filelock.Timeout:
        raise
    except OSError:
        return False
    return True


class Disk:
    """A folder on a file system. Its lock refuses a second run at once, and its lease also one on another host."""

    def __init__(self, root: pathlib.Path):
        self.root = self.local = root
        self._lock = _make_lock(root)
        self._lease: lease.DiskLease | None = None
        self._closing = threading.Event()
        self._renewer = threading.Thread(target=self._renew_regularly, name="lease", daemon=True)
        with self._explain_write_errors():
            root.mkdir(parents=True, exist_ok=True)

    def lock(self) -> None:
        """Take the lock and the lease of the run's folder, and check that checkpoints can be written there."""
        with self._explain_write_errors():
            (self.root / LOCK).open("a").close()  # so that any error below is about locking
        try:
            has_flock = _try_acquire(self._lock)
        except filelock.Timeout:
            raise ValueError(
                f"`workdir` must be of one run at a time, got {self.root} where another runs. Processes that are to "
                "train together must first be joined, as by --distributed=yes or `trainer.ray_trainer`."
            ) from None
        with self._explain_write_errors():
            own = lease.DiskLease(self.root / LEASE, has_flock=has_flock)
            own.acquire()
            self._lease = own
            self._renewer.start()
            # Only process 0 creates this file: if several hosts write one object of a mounted bucket, all but one fail.
            (self.root / METRICS).touch()
        self._require_renames()

    def start(self) -> None:
        """Do nothing, because files on a disk need no background upload."""

    def sync(self) -> None:
        """Only check the lease, if this process holds it, because files on a disk are written in place."""
        if self._lease is not None:
            with contextlib.suppress(OSError):  # a full disk must not end a run that could save later
                self._lease.renew()

    def close(self) -> None:
        if self._lease is not None:
            self._closing.set()
            self._renewer.join()
            self._lease.release()
        self._lock.release()

    def _renew_regularly(self) -> None:
        while not self._closing.wait(lease.LEASE / 6):
            with contextlib.suppress(BucketError):  # the run's own `sync` reports that
                self.sync()

    @contextlib.contextmanager
    def _explain_write_errors(self) -> Iterator[None]:
        """Turn an `OSError` in the block into a `ValueError` that says that `workdir` must be writable."""
        try:
            yield
        except OSError as error:
            raise ValueError(
                f"`workdir` must be a folder that can be written, got {self.root}: {error.strerror}."
            ) from None

    def _require_renames(self) -> None:
        """Raise `ValueError` unless folders can be renamed, as checkpoints need. Most mounted buckets cannot do so."""
        before = self.root / ".rename"
        after = self.root / ".renamed"
        try:
            shutil.rmtree(after, ignore_errors=True)  # left by a run that was killed just here
            with self._explain_write_errors():
                before.mkdir(exist_ok=True)
                (before / "file").touch()
            before.rename(after)
        except OSError as error:
            raise ValueError(
                f"`workdir` must be on a file system that can rename folders, got {self.root} ({error.strerror}): if "
                "it is a mounted bucket, name that as gs://BUCKET/FOLDER, or use NFS."
            ) from None
        finally:
            shutil.rmtree(before, ignore_errors=True)
            shutil.rmtree(after, ignore_errors=True)


class Bucket:
    """A folder in Google Cloud Storage. A thread renews its lock and uploads the files of `local` that have changed."""

    def __init__(self, root: RunPath):
        self.root = root
        self.local = pathlib.Path(tempfile.mkdtemp(prefix="crossover-jax-"))
        self._lease: lease.Lease | None = None
        self._uploaded: dict[pathlib.Path, tuple[int, int]] = {}  # size and time of each file's version in the bucket
        self._uploading = threading.Lock()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._upload_regularly, name="bucket", daemon=True)
        self._download(processes.log_name())

    def lock(self) -> None:
        """Acquire the lease, and download the run's earlier command, metrics and Weights & Biases id."""
        own = lease.Lease(self.root / LOCK)
        own.acquire()
        self._lease = own
        for name in (WANDB_ID, ORIGINS, METRICS):
            self._download(name)
        if not (self.local / METRICS).exists():
            (self.local / METRICS).touch()

    def start(self) -> None:
        """Start the thread that uploads files and renews the lock."""
        self._thread.start()

    def sync(self) -> None:
        """Upload the command and the metrics now, if this process holds the lock."""
        if self._lease is not None:
            self._upload([path for name in (ORIGINS, CONFIG, METRICS) if (path := self.local / name).exists()])

    def close(self) -> None:
        """Stop the upload thread, upload the remaining changes, and release the lock."""
        self._closing.set()
        patience = min(LAST_PATIENCE, buckets.PATIENCE)
        try:
            if self._thread.is_alive():
                self._thread.join()
                self._upload(self._files_to_upload(), patience)
        except BucketError as error:
            processes.say(f"WARNING: the last logs and curves stay in {self.local}: {error}")
            patience = 0.0
        else:
            shutil.rmtree(self.local, ignore_errors=True)
        if self._lease is not None:
            self._lease.release(patience)

    def _download(self, name: str) -> None:
        """Download a file that an earlier start of this run left, so that this one can append to it."""
        path = self.local / name
        buckets.download(self.root / name, path)
        if path.exists():
            self._uploaded[path] = _size_and_mtime(path)

    def _upload_regularly(self) -> None:
        while not self._closing.wait(lease.LEASE / 6):
            with contextlib.suppress(BucketError):  # the next iteration retries, and `sync` reports a lasting error
                self._upload(self._files_to_upload(), patience=0.0)

    def _files_to_upload(self) -> list[pathlib.Path]:
        """List the local files, without those that are about to be renamed and those of Weights & Biases."""
        files = [path for path in self.local.rglob("*") if path.is_file() and path.suffix != ".new"]
        return sorted(path for path in files if path.relative_to(self.local).parts[0] != "wandb")

    def _upload(self, paths: list[pathlib.Path], patience: float | None = None) -> None:
        """Renew the lock, and upload those of the files that have changed."""
        with self._uploading:  # an older version must not overtake a newer one
            if self._lease is not None:
                self._lease.renew(patience)
            for path in paths:
                version = _size_and_mtime(path)
                if self._uploaded.get(path) != version:
                    buckets.upload(path, self.root / path.relative_to(self.local).as_posix(), patience)
                    self._uploaded[path] = version


def _size_and_mtime(path: pathlib.Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
