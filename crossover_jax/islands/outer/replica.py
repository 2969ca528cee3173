"""One island's copy of φ, part by part, and the order that decides between two copies. No input or output."""

import collections
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.outer.arithmetic import Values
from crossover_jax.islands.outer.segments import Arrays

LEAD = 4  # rounds of work by which one side of a partition must be ahead, so that it wins in every part
Version = tuple[int, int]  # tick and digest


class Stamp(NamedTuple):
    """What all islands that have a state of a part know of it."""

    tick: int  # of its last outer step; −1 before the first
    digest: int  # of its values
    work: float  # what the senders of all its changes have delivered
    claim: float  # counts instead of less work; see `Replica.compare`
    owner: str  # of its next outer step; empty before the first

    @property
    def version(self) -> Version:
        return self.tick, self.digest

    @property
    def standing(self) -> float:
        return max(self.work, self.claim)

    @property
    def rank(self) -> tuple[float, float, Version]:
        """Of two states, neither of which came from the other, the one with the higher rank wins."""
        return self.standing, self.work, self.version


def version_of(stamp: Stamp | None) -> Version | None:
    return None if stamp is None else stamp.version


class State(NamedTuple):
    stamp: Stamp
    values: Values


class Mean(NamedTuple):
    """An outer step. It applies to one version only, so never twice."""

    parent: Version
    result: Version
    message: np.ndarray | None  # None if nobody has sent a change


class Part:
    """One row of one segment. `state` is replaced, not changed: other threads read it."""

    def __init__(self, segment: int, row: int, num_means: int):
        self.segment, self.row = segment, row
        self.state: State | None = None  # None if this island lacks it
        self.donor = ""  # a peer that has a better one
        self.means: collections.deque[Mean] = collections.deque(maxlen=num_means)  # that led to it
        self.gain = 0.0  # the work of its last outer step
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
        self.state, self.donor = state, ""
        self.means.clear()

    def advance(self, means: Sequence[Mean], state: State) -> None:
        """Take the state to which these means lead."""
        assert self.state is not None
        stamp = self.state.stamp
        assert means[0].parent == stamp.version
        self.gain = (state.stamp.work - stamp.work) / len(means) or self.gain
        self.means.extend(means)
        self.state, self.donor = state, ""
        self.lift(0.0, stamp.claim)

    def means_since(self, version: Version | None) -> list[Mean]:
        """What leads from an earlier version to this one; nothing if it is unknown."""
        means = list(self.means)
        return next((means[i:] for i, mean in enumerate(means) if mean.parent == version), [])

    def lift(self, work: float, claim: float) -> None:
        """Raise the stamp to these, where it is lower."""
        assert self.state is not None
        stamp = self.state.stamp
        self.state = self.state._replace(
            stamp=stamp._replace(work=max(stamp.work, work), claim=max(stamp.claim, claim))
        )


class Replica:
    """All parts of the island `name`, as `segments[segment][row]`."""

    def __init__(self, name: str, num_segments: int, num_rows: int, num_means: int):
        self.segments = [[Part(s, row, num_means) for row in range(num_rows)] for s in range(num_segments)]
        self._fraction = zlib.crc32(name.encode()) / 2**32

    def __iter__(self) -> Iterator[Part]:
        return (part for parts in self.segments for part in parts)

    @property
    def is_current(self) -> bool:
        return all(part.is_current for part in self)

    def compare(self, part: Part, theirs: Stamp | None, peer: str) -> None:
        """Draw the conclusion from a peer's stamp of a part. The peer draws the matching one from ours.

        Two sides of a partition may have done nearly the same work, and each would win some parts. So the first island
        that wins a close comparison claims the same standing for all of its parts, a few rounds ahead.
        """
        ours = part.stamp
        if theirs is None:
            return
        if ours is not None and (theirs.version == ours.version or part.means_since(theirs.version)):
            part.lift(theirs.work, theirs.claim)
        elif ours is None or theirs.rank > ours.rank:
            part.donor = peer
        elif theirs.standing >= ours.standing - LEAD * part.gain:
            self._claim()

    def _claim(self) -> None:
        stamps = [part.state.stamp for part in self if part.state is not None]
        if not self.is_current or any(stamp.claim > stamp.work for stamp in stamps):
            return  # it has lost a comparison, or one has been won already
        work = max(stamp.work for stamp in stamps)
        gain = max(*(part.gain for part in self), 1e-6 * work, 1e-6)
        if min(stamp.work for stamp in stamps) < work - LEAD * gain:
            return  # it has fetched some parts from the side that is ahead, and has yet to compare the others
        for part in self:
            part.lift(0.0, work + (LEAD + self._fraction) * gain)  # no two islands claim the same
