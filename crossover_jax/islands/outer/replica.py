"""One island's copy of φ, part by part, and the order that decides between two copies. No input or output."""

import collections
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.outer.arithmetic import Values
from crossover_jax.islands.outer.ledger import Ledger
from crossover_jax.islands.outer.segments import Arrays

Version = tuple[int, int]  # tick and digest


class Stamp(NamedTuple):
    """What islands tell each other of their state of a part."""

    tick: int  # of its last outer step; −1 before the first
    digest: int  # of its values
    work: float  # the samples in all its changes
    owner: str  # of its next outer step; empty before the first

    @property
    def version(self) -> Version:
        return self.tick, self.digest

    @property
    def rank(self) -> tuple[float, Version]:
        """Of two states, neither of which came from the other, all go on from the higher, and merge the other in."""
        return self.work, self.version


def version_of(stamp: Stamp | None) -> Version | None:
    return None if stamp is None else stamp.version


class State(NamedTuple):
    stamp: Stamp
    values: Values
    ledger: Ledger

    def is_damaged(self) -> bool:
        return self.values.digest() != self.stamp.digest


class Mean(NamedTuple):
    """An outer step. It applies to one version only, so never twice."""

    parent: Version
    result: Version
    message: np.ndarray | None  # None if no change was accepted
    ledger: Ledger  # what it adds


class Part:
    """One row of one segment. `state` is replaced, not changed: other threads read it."""

    def __init__(self, segment: int, row: int, num_means: int):
        self.segment, self.row = segment, row
        self.state: State | None = None  # None if this island lacks it
        self.donor = ""  # a peer that has a better one
        self.is_confirmed = True  # False: this island was away, and no peer has said yet how old its state is
        self.means: collections.deque[Mean] = collections.deque(maxlen=num_means)  # that led to it
        self.served_tick = -1  # up to which nobody is to wait for this island
        self.error: Arrays | None = None  # this island's error feedback

    @property
    def stamp(self) -> Stamp | None:
        state = self.state
        return None if state is None else state.stamp

    @property
    def version(self) -> Version | None:
        return version_of(self.stamp)

    @property
    def is_current(self) -> bool:
        return self.state is not None and not self.donor

    def replace(self, state: State | None) -> None:
        """Take a state that does not follow from this one."""
        self.state, self.donor, self.is_confirmed = state, "", True
        self.means.clear()

    def advance(self, means: Sequence[Mean], stamp: Stamp, values: Values) -> None:
        """Take the state to which these means lead."""
        assert self.state is not None
        assert means[0].parent == self.version
        ledger = self.state.ledger
        for mean in means:
            ledger = ledger.plus(mean.ledger)
        self.means.extend(means)
        self.state, self.donor, self.is_confirmed = State(stamp, values, ledger), "", True

    def means_since(self, version: Version | None) -> list[Mean]:
        """What leads from an earlier version to this one; nothing if it is unknown."""
        means = list(self.means)
        return next((means[i:] for i, mean in enumerate(means) if mean.parent == version), [])

    def compare(self, theirs: Stamp | None, peer: str) -> None:
        """Draw the conclusion from a peer's stamp. The peer draws the matching one from ours."""
        state = self.state
        if theirs is None:
            return
        self.is_confirmed = True
        if state is not None and theirs.version == self.version:
            # A state from a checkpoint names no owner, and tells only the mean work of all parts.
            stamp, work = state.stamp, max(state.stamp.work, theirs.work)
            self.state = state._replace(stamp=stamp._replace(work=work, owner=max(stamp.owner, theirs.owner)))
        elif state is not None and self.means_since(theirs.version):
            self.state = state._replace(stamp=state.stamp._replace(work=max(state.stamp.work, theirs.work)))
        elif state is None or theirs.rank > state.stamp.rank:
            self.donor = peer


class Replica:
    """All parts of an island, as `segments[segment][row]`."""

    def __init__(self, num_segments: int, num_rows: int, num_means: int):
        self.segments = [[Part(s, row, num_means) for row in range(num_rows)] for s in range(num_segments)]

    def __iter__(self) -> Iterator[Part]:
        return (part for parts in self.segments for part in parts)

    @property
    def lacking(self) -> list[int]:
        """The segments of which some part is not current."""
        return [segment for segment, parts in enumerate(self.segments) if not all(part.is_current for part in parts)]
