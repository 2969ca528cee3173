"""Locks a run's folder in a bucket with a lease: a lock file that expires unless its holder keeps rewriting it.

A "generation" is Cloud Storage's version number of an object. Every write is conditional on the generation that it
replaces, so only one of several concurrent writers succeeds. No clocks are compared: a process that finds the object
watches it, and takes it over if it has not changed for `LEASE` seconds.
"""

import contextlib
import json
import math
import os
import pathlib
import secrets
import socket
import threading
import time
from functools import partial
from typing import Any, NamedTuple

from crossover_jax.trainer import processes
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import RunPath

LEASE = 60.0  # seconds; a holder that cannot reach the bucket for so long may lose the lock
ABSENT = 0  # as a generation: the object must not exist
TIMEOUT = 10.0  # seconds for one request


class _Holder(NamedTuple):
    """The current version of the lock file, and the identity of the process that wrote it (`about`)."""

    generation: int
    about: dict[str, Any]


class Lease:
    """The lock at `path`. It must be renewed well within `LEASE` seconds."""

    def __init__(self, path: RunPath):
        from google.cloud import storage  # epath has no conditional writes

        bucket, _, name = str(path).removeprefix("gs://").partition("/")
        self._path = path
        # No project is needed to use a bucket, and credentials of a user may have none.
        self._bucket = buckets.call_with_retries(path, lambda: storage.Client(project=None)).bucket(bucket)
        self._name = name
        self._about = {
            "token": secrets.token_hex(8),
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "pids": _pid_namespace(),
        }
        self._generation = ABSENT
        self._written_at = -math.inf
        self._writing = threading.Lock()

    def acquire(self) -> None:
        """Take the lock, from a killed run if need be. Raises `ValueError` if its holder is alive."""
        while not buckets.call_with_retries(self._path, self._write):
            holder = buckets.call_with_retries(self._path, self._read)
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
        if not buckets.call_with_retries(self._path, self._write, patience):
            raise BucketError(
                f"another run has taken over {self._path.parent}, whose lock this one did not renew for {LEASE:g} s: "
                "this one ends, and writes nothing more."
            )

    def release(self, patience: float = 0.0) -> None:
        """Delete the lock if it is still ours. If the bucket is down for `patience` seconds, let the lock expire."""
        blob = self._bucket.blob(self._name)
        delete = partial(blob.delete, if_generation_match=self._generation, retry=None, timeout=TIMEOUT)
        with contextlib.suppress(Exception):
            buckets.call_with_retries(self._path, delete, patience)

    def _has_ended(self, holder: _Holder) -> bool:
        """Whether the holder has died or let go. Takes `LEASE` seconds if it has died on another host."""
        # "pids" names a PID namespace. If the holder shares ours, we can check its process directly.
        is_local = self._about["pids"] is not None and holder.about.get("pids") == self._about["pids"]
        if is_local and not _process_exists(holder.about["pid"]):
            return True
        processes.say(f"{self._path.parent} is locked: waiting up to {LEASE:g} s for a sign of life from its holder")
        seconds_unchanged = 0.0
        # Count only the sleeps, not the retries: during an outage, a live holder cannot renew its lock either.
        while seconds_unchanged < LEASE:
            time.sleep(LEASE / 30)
            seconds_unchanged += LEASE / 30
            current_holder = buckets.call_with_retries(self._path, self._read)
            if current_holder is None or current_holder.generation != holder.generation:
                return current_holder is None
        return True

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


def _pid_namespace() -> str | None:
    """Identify the host, boot and container within which this process's id is valid."""
    try:
        boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{socket.gethostname()} {boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return None


def _process_exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # the process exists, but belongs to another user
        return True
    return True
