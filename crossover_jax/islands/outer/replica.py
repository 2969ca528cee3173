"""Tracks the version of each part of an island's global parameters φ, and ranks diverged versions. It does no I/O.

The network thread keeps only versions and encoded outer steps (means). The values are on the devices, and the training
loop updates them from each part's backlog, a queue of pending updates. So outer steps go on while the loop is busy. The
package's docstring defines the other terms.
"""

import collections
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.outer.ledger import Ledger, Work
from crossover_jax.islands.outer.settings import Diloco

Version = tuple[int, int]  # tick and digest
ENTRY_BYTES = 1024  # the assumed overhead of a backlog entry, in addition to its arrays


class Stamp(NamedTuple):
    """The description of a part's version that islands send each other."""

    tick: int  # of its last outer step; −1 before the first
    digest: int  # a running hash of its initial values and all means since
    work: float  # the total samples of all pseudo-gradients that it has averaged
    owner: str  # the island that averages its next outer step; empty before the first

    @property
    def version(self) -> Version:
        """The time of the part's last outer step and a hash of its history, which together identify its values."""
        return self.tick, self.digest

    @property
    def rank(self) -> tuple[float, Version]:
        """The sort key between diverged states: all islands go on from the higher one, and merge the other in."""
        return self.work, self.version


def version_or_none(stamp: Stamp | None) -> Version | None:
    return None if stamp is None else stamp.version


def digest_after(digest: int, message: np.ndarray | None) -> int:
    """Extend the running hash of a part's history by one encoded mean."""
    return digest if message is None else zlib.crc32(message.data, digest % 2**32)


class Mean(NamedTuple):
    """An outer step from version `parent` to version `result`. It fits only `parent`, so it is never applied twice."""

    parent: Version
    result: Version
    message: np.ndarray | None  # the encoded mean pseudo-gradient; None if none was accepted
    ledger: Ledger  # the samples and receipts that this step adds
    checksum: int | None = None  # the checksum of the parent's values, if the owner's devices had reached that version
    residual: np.ndarray | None = None  # the quantization error of `message`; only the owner has it


class Restart(NamedTuple):
    """A backlog entry that replaces a part's values, instead of stepping from the earlier ones."""

    body: np.ndarray | None  # a peer's serialized values; None to initialize φ from the local parameters
    follows_damage: bool  # the values that it replaces were corrupt


class State(NamedTuple):
    """One version of a part of the global parameters, with the updates that the devices need to reach it."""

    stamp: Stamp
    ledger: Ledger
    serial: int = 0  # the number of entries that were ever added to the backlog
    backlog: tuple[Mean | Restart, ...] = ()  # what the devices have yet to apply

    def backlog_since(self, serial: int) -> tuple[Mean | Restart, ...]:
        """Return the queued updates that come after number `serial`."""
        return self.backlog[max(len(self.backlog) - (self.serial - serial), 0) :]


def initial_state(samples: float, work: Work) -> State:
    """Return the state of a part that begins as a copy of local parameters, which hold these samples."""
    return State(Stamp(-1, 0, samples, ""), Ledger(work, {}))


class Part:
    """The slice of the global parameters that one island averages in an outer step.

    `state` is immutable and replaced atomically, because the training thread reads it.
    """

    def __init__(self, segment: int, row: int, num_means: int, momentum: float):
        self.segment, self.row = segment, row
        self.state: State | None = None  # None if this island lacks it
        self.donor = ""  # a peer that has a better version, if one is known
        # While `state` is None: the training that θ holds. A peer's version must have at least as many samples.
        self.lacked = initial_state(0.0, {})
        # The last outer steps, for peers that have missed them.
        self.means: collections.deque[Mean] = collections.deque(maxlen=num_means)
        self.served_tick = -1  # peers need not wait for this island in the rounds up to this tick
        self.checksums: dict[Version, int] = {}  # of the values that the devices have last encoded a change from
        self.backlog_bytes = 0
        self._momentum = momentum
        self._serial = 0
        self._is_damaged = False  # the values on the devices are corrupt

    @property
    def stamp(self) -> Stamp | None:
        """The part's version and next owner, as peers are told them; None if this island lacks the part."""
        state = self.state
        return None if state is None else state.stamp

    @property
    def version(self) -> Version | None:
        return version_or_none(self.stamp)

    @property
    def is_current(self) -> bool:
        """Whether this island has the part, and knows of no better version at a peer."""
        return self.state is not None and not self.donor

    def begin(self, stamp: Stamp, ledger: Ledger) -> State:
        """Initialize the part's version for values that the devices hold already."""
        self.discard(self.lacked)
        return self._set_state(stamp, ledger, ())

    def drop(self, *, is_damaged: bool) -> None:
        """Forget the part's state and history, so that it must be fetched or initialized again."""
        if self.state is not None:
            self.lacked = initial_state(self.state.stamp.work, self.state.ledger.applied)
        self.state, self.donor, self.backlog_bytes = None, "", 0
        self._is_damaged |= is_damaged
        self.checksums = {}
        self.means.clear()

    def discard(self, lacked: State) -> None:
        """Forget the part, because the local parameters were replaced by some that hold the training of `lacked`."""
        self.drop(is_damaged=False)
        self.lacked, self._is_damaged = lacked, False

    def is_outranked_by(self, theirs: Stamp) -> bool:
        """Return whether a peer's version must replace this island's, or may fill the place of one that it lacks."""
        return theirs.work >= self.lacked.stamp.work if self.state is None else theirs.rank > self.state.stamp.rank

    def restart(self, stamp: Stamp, ledger: Ledger, body: np.ndarray | None) -> None:
        """Queue a replacement of the part's values by a peer's `body`, or by the local parameters if that is None."""
        self.drop(is_damaged=False)
        self._set_state(stamp, ledger, [Restart(body, self._is_damaged)])

    def advance(self, means: Sequence[Mean], stamp: Stamp) -> None:
        """Queue these outer steps for the devices, and move on to the version that they lead to."""
        assert self.state is not None
        assert means[0].parent == self.version
        ledger = self.state.ledger
        for mean in means:
            ledger = ledger.plus(mean.ledger, self._momentum)
        self.means.extend(mean._replace(residual=None) for mean in means)
        self._set_state(stamp, ledger, means)

    def note_applied(self, serial: int) -> None:
        """Drop the queued updates up to number `serial`, which the devices have applied."""
        if self.state is not None:
            backlog = self.state.backlog_since(serial)
            self._is_damaged &= any(isinstance(entry, Restart) for entry in backlog)
            self.state, self.backlog_bytes = (
                self.state._replace(backlog=backlog),
                sum(map(_backlog_entry_bytes, backlog)),
            )

    def _set_state(self, stamp: Stamp, ledger: Ledger, entries: Sequence[Mean | Restart]) -> State:
        """Set the part's version, and queue the updates that bring the devices to it."""
        self._serial += len(entries)
        self.backlog_bytes += sum(map(_backlog_entry_bytes, entries))
        backlog = (*(self.state.backlog if self.state else ()), *entries)
        self.state, self.donor = State(stamp, ledger, self._serial, backlog), ""
        return self.state

    def means_since(self, version: Version | None) -> list[Mean]:
        """Return the outer steps from an earlier version to the current one; none if that version is unknown."""
        means = list(self.means)
        return next((means[i:] for i, mean in enumerate(means) if mean.parent == version), [])

    def compare(self, theirs: Stamp | None, peer: str) -> None:
        """Compare versions with a peer, and note it as the `donor` if its own is better. The peer does likewise."""
        state = self.state
        if theirs is None:
            return
        if state is not None and theirs.version == self.version:
            # A state from a checkpoint has no owner, and only the average sample count of all parts, so merge both
            # fields.
            stamp, work = state.stamp, max(state.stamp.work, theirs.work)
            self.state = state._replace(stamp=stamp._replace(work=work, owner=max(stamp.owner, theirs.owner)))
        elif state is not None and self.means_since(theirs.version):  # the peer is only behind
            self.state = state._replace(stamp=state.stamp._replace(work=max(state.stamp.work, theirs.work)))
        elif self.is_outranked_by(theirs):
            self.donor = peer


class Replica:
    """All parts of an island, as `segments[segment][row]`. Their backlogs may have `capacity` bytes in all."""

    def __init__(self, settings: Diloco, num_rows: int, num_means: int, capacity: int):
        self.segments = [
            [Part(s, row, num_means, settings.momentum) for row in range(num_rows)] for s in range(settings.every)
        ]
        self._capacity = capacity

    def __iter__(self) -> Iterator[Part]:
        return (part for parts in self.segments for part in parts)

    @property
    def lacking(self) -> list[int]:
        """The segments that have a missing or outdated part."""
        return [s for s, parts in enumerate(self.segments) if any(x.donor or x.state is None for x in parts)]

    @property
    def digest(self) -> int:
        """A hash of all parts' versions, which is equal on islands with the same global parameters."""
        return zlib.crc32(repr([part.version for part in self]).encode())

    @property
    def fullness(self) -> float:
        """The used share of the memory for queued updates. From 1 on, this island falls behind and catches up later."""
        return sum(part.backlog_bytes for parts in self.segments for part in parts) / self._capacity


def _backlog_entry_bytes(entry: Mean | Restart) -> int:
    return ENTRY_BYTES + sum(field.nbytes for field in entry if isinstance(field, np.ndarray))
