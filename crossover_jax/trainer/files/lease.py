"""Locks a run's folder against other hosts: with a lease, a file that expires unless its holder rewrites it.

A "generation" is Cloud Storage's version number of an object. Every write is conditional on the generation that it
replaces, so only one of several concurrent writers succeeds. No clocks are compared: a process that finds the object
watches it, and takes it over if it has not changed for `LEASE` seconds.
"""

import abc
import contextlib
import json
import math
import os
import pathlib
import secrets
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import buckets, writers
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.outputs import replacing
from crossover_jax.trainer.files.paths import RunPath

T = TypeVar("T")
LEASE = 60.0  # seconds; a holder that cannot reach the bucket for so long may lose the lock
ABSENT = 0  # as a generation: the object must not exist
TIMEOUT = 10.0  # seconds for one request


class _Holder(NamedTuple):
    """The current version of the lock file, and the identity of the process that wrote it (`about`)."""

    generation: int
    about: dict[str, Any]


class _Lease(abc.ABC):
    """The lock at `path`. It must be renewed well within `LEASE` seconds."""

    def __init__(self, path: RunPath):
        self._path = path
        self._about: dict[str, Any] = {
            "token": secrets.token_hex(8),
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "started": writers.start_of(os.getpid()),
            "pids": writers.pid_namespace(),
        }
        self._generation = ABSENT
        self._written_at = -math.inf
        self._writing = threading.Lock()

    def acquire(self) -> None:
        """Take the lock, from a killed run if need be. Raises `ValueError` if its holder is alive."""
        while not self._call(self._write):
            holder = self._call(self._read)
            if holder is not None and not self._has_ended(holder):
                raise ValueError(
                    f"`workdir` must be of one run at a time, got {self._path.parent} where another runs, on "
                    f"{holder.about.get('host')}."
                )
            self._generation = ABSENT if holder is None else holder.generation

    def renew(self, patience: float | None = None) -> None:
        """Rewrite the lock to show that its holder is alive. Raises `BucketError`, also if another run has taken it."""
        if time.monotonic() - self._written_at < LEASE / 30:  # a bucket takes one write per second to an object
            return
        if not self._call(self._write, patience):
            raise BucketError(
                f"another run has taken over {self._path.parent}, whose lock this one did not renew for {LEASE:g} s: "
                "this one ends, and writes nothing more."
            )

    @abc.abstractmethod
    def release(self, patience: float = 0.0) -> None:
        """Delete the lock if it is still ours, or else let it expire."""

    def _has_ended(self, holder: _Holder) -> bool:
        """Whether the holder has died or let go. Takes `LEASE` seconds if it has died on another host."""
        if self._is_known_to_be_gone(holder.about):
            return True
        processes.say(f"{self._path.parent} is locked: waiting up to {LEASE:g} s for a sign of life from its holder")
        seconds_unchanged = 0.0
        # Count only the sleeps, not the retries: during an outage, a live holder cannot renew its lock either.
        while seconds_unchanged < LEASE:
            time.sleep(LEASE / 30)
            seconds_unchanged += LEASE / 30
            current_holder = self._call(self._read)
            if current_holder is None or current_holder.generation != holder.generation:
                return current_holder is None
        return True

    def _is_known_to_be_gone(self, about: dict[str, Any]) -> bool:
        """Whether this host can tell without waiting that the lock has no holder."""
        return self._shares_pids(about) and not writers.is_running(about["pid"], about.get("started", ""))

    def _shares_pids(self, about: dict[str, Any]) -> bool:
        return self._about["pids"] is not None and about.get("pids") == self._about["pids"]

    def _call(self, request: Callable[[], T], patience: float | None = None) -> T:
        del patience
        return request()

    @abc.abstractmethod
    def _write(self) -> bool:
        """Write the lock, and return False if another process has written it in between."""

    @abc.abstractmethod
    def _read(self) -> _Holder | None:
        """Return the lock's generation and holder, or None if there is no lock."""


class DiskLease(_Lease):
    """A lease on a file system. If two runs take an expired one at once, `renew` ends one of them.

    `has_flock` says that this process also holds the system's lock of the folder.
    """

    def __init__(self, path: pathlib.Path, *, has_flock: bool):
        super().__init__(path)
        self._about |= {"flock": writers.kernel() if has_flock else None, "folder": path.parent.stat().st_ino}

    def is_held(self, now: float) -> bool:
        """Tell without waiting whether a holder seems alive. `now` is the time by the file system's clock."""
        with contextlib.suppress(FileNotFoundError):
            if (holder := self._read()) is not None and not self._is_known_to_be_gone(holder.about):
                return now - os.stat(self._path).st_mtime < LEASE
        return False

    def release(self, patience: float = 0.0) -> None:
        with contextlib.suppress(OSError):
            if (holder := self._read()) is not None and holder.generation == self._generation:
                self._path.unlink()

    def _is_known_to_be_gone(self, about: dict[str, Any]) -> bool:
        if self._shares_pids(about):
            is_copy = about.get("folder") not in (None, self._about["folder"])  # of a run that goes on elsewhere
            return is_copy or super()._is_known_to_be_gone(about)
        # In a restarted container, or without /proc: even a lock that is local to this host would have excluded us.
        return self._about["flock"] is not None and about.get("flock") == self._about["flock"]

    def _write(self) -> bool:
        with self._writing:
            began, generation = time.monotonic(), secrets.randbits(63) + 1
            holder, path = self._read(), pathlib.Path(self._path)
            if holder is not None and holder.generation != self._generation:
                return False
            try:
                with open(path, "xb") if holder is None else replacing(path) as file:
                    file.write(json.dumps(self._about | {"generation": generation}).encode())
            except FileExistsError:
                return False
            except OSError:
                if holder is None:  # on a full disk, an empty lease would make the next start wait
                    path.unlink(missing_ok=True)
                raise
            self._generation, self._written_at = generation, began
            return True

    def _read(self) -> _Holder | None:
        try:
            about = json.loads(self._path.read_bytes())
            return _Holder(about["generation"], about)
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError):  # its first writer has not finished
            return _Holder(-1, {})


class Lease(_Lease):
    """A lease in a bucket."""

    def __init__(self, path: RunPath):
        from google.cloud import storage  # epath has no conditional writes

        bucket, _, name = str(path).removeprefix("gs://").partition("/")
        super().__init__(path)
        # No project is needed to use a bucket, and credentials of a user may have none.
        self._bucket = buckets.call_with_retries(path, lambda: storage.Client(project=None)).bucket(bucket)
        self._name = name

    def release(self, patience: float = 0.0) -> None:
        """Delete the lock if it is still ours. If the bucket is down for `patience` seconds, let the lock expire."""
        blob = self._bucket.blob(self._name)
        delete = partial(blob.delete, if_generation_match=self._generation, retry=None, timeout=TIMEOUT)
        with contextlib.suppress(Exception):
            buckets.call_with_retries(self._path, delete, patience)

    def _call(self, request: Callable[[], T], patience: float | None = None) -> T:
        return buckets.call_with_retries(self._path, request, patience)

    def _write(self) -> bool:
        """Write the lock by compare-and-swap. Return False if another process has written it in between."""
        from google.api_core import exceptions

        with self._writing:
            began = time.monotonic()
            blob = self._bucket.blob(self._name)
            try:
                blob.upload_from_string(
                    json.dumps(self._about), if_generation_match=self._generation, retry=None, timeout=TIMEOUT
                )
            except exceptions.PreconditionFailed:
                holder = self._read()
                if holder is None or holder.about.get("token") != self._about["token"]:
                    return False
                self._generation = holder.generation  # an earlier write succeeded, but its answer was lost
            else:
                self._generation = int(blob.generation or ABSENT)
                self._written_at = began
            return True

    def _read(self) -> _Holder | None:
        """Return the lock's generation and holder, or None if there is no lock."""
        from google.api_core import exceptions

        blob = self._bucket.blob(self._name)
        try:
            content = blob.download_as_bytes(retry=None, timeout=TIMEOUT)
        except exceptions.NotFound:
            return None
        try:
            about = dict(json.loads(content))
        except (ValueError, TypeError):  # the empty lock file of a run that was copied here from a disk
            about = {}
        return _Holder(int(blob.generation or ABSENT), about)
