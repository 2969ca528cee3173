"""Rosters, which list the islands of a run: a shared directory, a fixed list, a DNS name, or any one peer.

A listed island need not be alive. The roster also decides which island founds the run, that is begins it from the seed.
An incarnation is a number that grows with each restart of an island.
"""

import errno
import json
import os
import pathlib
import re
import socket
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol, runtime_checkable

from crossover_jax.islands.network.transport import split_address

OBSERVER = "observer"  # the name of a client that queries islands without being one
NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


class Superseded(RuntimeError):
    """A newer process has this island's name: this one must end."""


@runtime_checkable
class Roster(Protocol):
    """The possible islands of a run. All calls may block; `Island` makes them outside of the training loop."""

    def members(self) -> dict[str, str]:
        """Return the islands' addresses by name. An island whose name is unknown is keyed by its address."""

    def announce(self, name: str, address: str, incarnation: int) -> None:
        """Say that this island is alive; called repeatedly. Raises `Superseded`."""

    def incarnation(self, name: str) -> int:
        """Return the number of this island's newest announced start, or 0."""

    def withdraw(self, name: str, incarnation: int) -> None:
        """Remove an island from the roster, unless a newer process has its name."""

    def may_found(self, name: str, found: bool | None = None) -> bool:
        """Return whether this island may begin the run from the seed. `found` is the user's choice, or None."""

    def begun(self) -> None:
        """Record that the run has trained, so that nobody begins it from the seed again."""


class _ReadOnlyRoster:
    """A roster that is kept elsewhere: there is nothing to write, and an island founds a run only if it is told to."""

    def announce(self, name: str, address: str, incarnation: int) -> None:
        pass

    def incarnation(self, name: str) -> int:
        """Return 0: this roster does not record the starts of islands."""
        return 0

    def withdraw(self, name: str, incarnation: int) -> None:
        pass

    def may_found(self, name: str, found: bool | None = None) -> bool:
        """Let an island begin the run only if the user says so."""
        return bool(found)

    def begun(self) -> None:
        """Do nothing: this roster cannot record that the run has trained."""
        pass


class static(_ReadOnlyRoster):
    """A fixed list of addresses by name, as from Slurm's host list.

    No island founds the run by itself: call `Island.join(state, found=True)` on one island, until the run has begun.

    >>> static({"a": "10.0.0.1:7000", "b": "10.0.0.2:7000"}).members()["b"]
    '10.0.0.2:7000'
    """

    def __init__(self, members: Mapping[str, str]):
        for name, address in members.items():
            check_name(name)
            split_address(address)
        self._members = dict(members)

    def members(self) -> dict[str, str]:
        return dict(self._members)


class dns(_ReadOnlyRoster):
    """All addresses of a DNS name, "trainers.default.svc:7000": a headless service of Kubernetes.

    An island's name comes from its certificate or, in plain text, from its answer. Founding works as with `static`.
    """

    def __init__(self, address: str):
        self.host, self.port = split_address(address)

    def members(self) -> dict[str, str]:
        """Resolve the DNS name into the islands' addresses."""
        found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        hosts = sorted({str(address[0]) for *_, address in found})
        addresses = [f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}" for host in hosts]
        return {address: address for address in addresses}


class through(_ReadOnlyRoster):
    """A roster without a list: an island learns its peers from any one of them, at addresses like "10.0.3.7:7000".

    From then on it asks all that it knows, so the run goes on without that peer. The founder needs no address.

    >>> through("10.0.3.7:7000").members()
    {'10.0.3.7:7000': '10.0.3.7:7000'}
    """

    def __init__(self, *addresses: str):
        for address in addresses:
            split_address(address)
        self.addresses = addresses

    def members(self) -> dict[str, str]:
        return {address: address for address in self.addresses}


class directory:
    """A directory that all islands can write to: one file for each island, and one that names the run's founder.

    An island has gone if its file has not changed for `patience` seconds by the reader's own clock; clocks and
    modification times of file systems are not compared. If the directory is unavailable, islands continue with the
    peers they know. The path may be any object with the methods of `pathlib.Path`, such as etils' `epath.Path` for a
    bucket. A bucket has no symbolic links, so founding works as with `static` there.

    The island that creates the symbolic link `founder` begins the run from the seed, and does so again if it restarts
    before any training. Once the run has trained, an island that finds neither a peer nor a checkpoint is refused.
    """

    def __init__(self, path: Any, *, patience: float = 30.0, now: Callable[[], float] = time.monotonic):
        if isinstance(path, str | pathlib.Path) and re.match("[a-z][a-z0-9]+:/", str(path)):
            raise ValueError(
                f"a roster's directory must be a path of this machine, got {str(path)!r}: mount the bucket, or pass an "
                "`epath.Path` of etils."
            )
        self.path = pathlib.Path(path).expanduser() if isinstance(path, str) else path
        self.patience, self._now = patience, now
        self._beat = 0
        self._seen: dict[str, tuple[Any, float]] = {}  # each file's last content, and when it was first read

    def members(self) -> dict[str, str]:
        """Return the addresses of the islands whose files have changed within `patience` seconds."""
        now, addresses = self._now(), {}
        for path in sorted(self.path.glob("*.island")):
            entry = _read_json_or_none(path)
            name = path.name.removesuffix(".island")
            if entry is None or not isinstance(entry.get("address"), str):
                continue  # half written, or just removed
            if self._seen.get(name, (None, 0.0))[0] != entry:
                self._seen[name] = entry, now
            if now - self._seen[name][1] <= self.patience:
                addresses[name] = entry["address"]
        return addresses

    def announce(self, name: str, address: str, incarnation: int) -> None:
        """Rewrite an island's file as a heartbeat. Raises `Superseded` if a newer process has its name."""
        check_name(name)
        self.path.mkdir(parents=True, exist_ok=True)
        if self.incarnation(name) > incarnation:
            raise Superseded(f"a newer process has the name {name!r} in {self.path}: this one must end.")
        self._beat += 1
        new = self.path / f".{name}.island.{os.getpid()}"
        new.write_text(json.dumps({"address": address, "incarnation": incarnation, "beat": self._beat}))
        new.replace(self.path / f"{name}.island")

    def incarnation(self, name: str) -> int:
        """Return the number of the island's last start from its file, or 0."""
        number = (_read_json_or_none(self.path / f"{name}.island") or {}).get("incarnation")
        return number if isinstance(number, int) else 0

    def withdraw(self, name: str, incarnation: int) -> None:
        """Delete an island's file, unless a newer process has written it."""
        if self.incarnation(name) == incarnation:
            (self.path / f"{name}.island").unlink(missing_ok=True)

    def may_found(self, name: str, found: bool | None = None) -> bool:
        """Try to claim the right to begin the run from the seed, and return whether this island has it."""
        self.path.mkdir(parents=True, exist_ok=True)
        has_begun = (self.path / "begun").exists()
        if found is not None or has_begun:
            return bool(found) and not has_begun
        founder = self.path / "founder"
        try:
            founder.symlink_to(name)  # a link is created atomically with its content; a file might stay empty
        except FileExistsError:
            return self.is_founder(name)
        except (AttributeError, OSError) as error:  # etils' paths have no links, nor have some mounted disks
            if getattr(error, "errno", errno.EPERM) not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
                raise
            return False
        return True

    def is_founder(self, name: str) -> bool:
        founder = self.path / "founder"
        return os.path.islink(founder) and os.readlink(founder) == name

    def begun(self) -> None:
        """Create the marker file that keeps anybody from beginning the run from the seed again."""
        path = self.path / "begun"
        if not path.exists():
            path.write_text("")


def check_name(name: str) -> None:
    """Raise `ValueError` for a name that no island can have."""
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise ValueError(
            f"an island's name must be 1 to 63 lower-case letters, digits and inner hyphens, as in a host name, got "
            f"{name!r}."
        )
    if name == OBSERVER:
        raise ValueError(f"an island's name must not be {name!r}, which is who looks from outside: choose another.")


def _read_json_or_none(path: Any) -> dict[str, Any] | None:
    try:
        entry = json.loads(path.read_text())
    except (OSError, ValueError):
        return None
    return entry if isinstance(entry, dict) else None


def roster_of(text: str) -> Roster:
    """Parse a roster from a command line: a directory, "dns:NAME:PORT", "a=HOST:PORT,b=…" or "join:HOST:PORT"."""
    if text.startswith("join:"):
        return through(*text.removeprefix("join:").split(","))
    if text.startswith("dns:"):
        return dns(text.removeprefix("dns:"))
    if "=" in text and "/" not in text:  # a directory may be named "lr=0.1"
        pairs = [pair.partition("=") for pair in text.split(",")]
        if not all(equals for _, equals, _ in pairs):
            raise ValueError(f'a roster of addresses must be "a=HOST:PORT,b=HOST:PORT", got {text!r}.')
        return static({name: address for name, _, address in pairs})
    return directory(text)
