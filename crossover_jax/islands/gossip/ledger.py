"""Bookkeeping that makes both islands apply an exchange or neither, which conserves their weighted parameter sum.

A segment, a slice of the parameters, goes through `publish`, `reserve`, `commit` or `abort`, and `take`.
"""

import collections
import threading
from collections.abc import Collection
from typing import Any, NamedTuple

from crossover_jax.islands.protocol.layout import Mixed, Segment

COMMITTED, ABORTED = "committed", "aborted"
MAX_OUTCOMES = 1 << 16  # outcomes that are remembered


class Publication(NamedTuple):
    """A snapshot of an island's parameters, encoded for sending. `number` counts the snapshots of this process."""

    number: int
    segments: list[Any]  # each a `Segment`; None for one of a large model that has not been packed
    scale: float  # the largest magnitude in all of them


class Arrival(NamedTuple):
    """An exchange that both sides have agreed on: this island adds `fraction` (theirs − mine) to its segment."""

    segment: int
    mine: Segment
    theirs: Segment
    fraction: float = 0.5  # the peer's weight divided by the sum of both weights


class Ledger:
    """Tracks an island's gossip exchanges as transactions, which are reserved and then committed or aborted.

    An exchange has an id, and its outcome is decided once. A segment takes part in one exchange at a time, and in at
    most `rounds` exchanges between two calls of `take`.

    A segment on offer must reflect all committed exchanges, because gossip on older values diverges. Exchanges that the
    training loop has not applied yet are therefore applied to the encoded copy, by `mixed`.

    The training thread calls `take`, `outdate` and the queries. The network thread makes all other changes.
    """

    def __init__(self, num_segments: int, rounds: int, mixed: Mixed):
        self.rounds, self._mixed = rounds, mixed
        self.now: Publication | None = None  # the snapshot on offer
        self.is_closed = False  # no exchange begins any more
        self._packed_from = [0] * num_segments  # by segment: the first publication that includes its last exchange
        self._reserved: dict[str, tuple[int, Publication]] = {}  # by the exchange's id
        self._busy: set[int] = set()  # segments that are reserved
        self._done = [0] * num_segments  # exchanges since `take`
        self._arrived: list[Arrival] = []
        self._outcomes: collections.OrderedDict[str, str] = collections.OrderedDict()
        self._lock = threading.Lock()

    def publish(self, publication: Publication, kept: Collection[int] = ()) -> None:
        """Replace the encoded parameters on offer. Segments that are reserved from the last ones stay reserved.

        A segment in `kept` that the new publication lacks is carried over from the previous one, if it is still up to
        date there.
        """
        segments = publication.segments
        for segment, mine, theirs, fraction in self._arrived:
            if self._done[segment] < self.rounds and segments[segment] is not None:
                segments[segment] = self._mixed(segment, segments[segment], mine, theirs, fraction)
        for segment in kept:
            if self.now is not None and segments[segment] is None and self.is_packed(segment):
                segments[segment] = self.now.segments[segment]
        self.now = publication

    def is_packed(self, segment: int) -> bool:
        """Return whether a segment has been encoded anew since its last exchange was applied."""
        now = self.now
        return now is not None and now.segments[segment] is not None and now.number >= self._packed_from[segment]

    def is_offered(self, segment: int) -> bool:
        """Return whether a segment is available for a new exchange."""
        if self.is_closed or segment in self._busy:
            return False
        return self.is_packed(segment) and self._done[segment] < self.rounds

    @property
    def is_busy(self) -> bool:
        """Whether an exchange is undecided."""
        return bool(self._busy)

    def reserve(self, segment: int, id: str) -> Publication | None:
        """Reserve a segment for this exchange; None if it is not on offer, or the id is already known."""
        with self._lock:
            if not self.is_offered(segment) or id in self._reserved or id in self._outcomes:
                return None
            assert self.now is not None
            self._busy.add(segment)
            self._reserved[id] = segment, self.now
            return self.now

    def commit(self, id: str, theirs: Segment, fraction: float = 0.5, *, again: bool = True) -> bool:
        """Decide, once, that the exchange takes place; False if it has been aborted.

        Without `again`, the segment is offered for no further round until it has been packed anew.
        """
        if id not in self._reserved:
            return self._outcomes.get(id) == COMMITTED
        segment, publication = self._reserved[id]
        mine, now = publication.segments[segment], self.now
        assert now is not None
        if not again:
            now.segments[segment] = None
        elif self._done[segment] + 1 < self.rounds and now.segments[segment] is not None:
            now.segments[segment] = self._mixed(segment, now.segments[segment], mine, theirs, fraction)
        with self._lock:
            self._arrived.append(Arrival(segment, mine, theirs, fraction))
            self._done[segment] += 1
            self._busy.discard(segment)
            del self._reserved[id]
            self._record_outcome(id, COMMITTED)
        return True

    def abort(self, id: str) -> str:
        """Decide that the exchange does not take place, unless it is already decided; returns the outcome.

        An unknown id is aborted too, so that a later request with it is refused.
        """
        with self._lock:
            if id in self._reserved:
                segment, _ = self._reserved.pop(id)
                self._busy.discard(segment)
            if id not in self._outcomes:
                self._record_outcome(id, ABORTED)
            return self._outcomes[id]

    def _record_outcome(self, id: str, outcome: str) -> None:
        self._outcomes[id] = outcome
        if len(self._outcomes) > MAX_OUTCOMES:
            self._outcomes.popitem(last=False)

    def arrived(self) -> set[int]:
        """Return the segments with committed exchanges that the training loop has yet to apply."""
        with self._lock:
            return {arrival.segment for arrival in self._arrived}

    def take(self, next_number: int, only: Collection[int] | None = None) -> list[Arrival]:
        """Remove and return the committed exchanges, of all segments or of `only` some.

        They must be applied before publication `next_number` is packed.
        """
        with self._lock:
            taken = [arrival for arrival in self._arrived if only is None or arrival.segment in only]
            self._arrived = [arrival for arrival in self._arrived if only is not None and arrival.segment not in only]
            for arrival in taken:
                self._packed_from[arrival.segment] = next_number
                self._done[arrival.segment] = 0
            return taken

    def outdate(self, next_number: int) -> None:
        """Withdraw all segments packed before publication `next_number`, because the parameters have been replaced."""
        with self._lock:
            self._packed_from = [next_number] * len(self._packed_from)
