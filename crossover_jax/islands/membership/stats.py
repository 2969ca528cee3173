"""Counters of an island's publications, the parameter snapshots that it offers to peers, and of its exchanges."""

import collections
import math
import statistics


class ExchangeStats:
    """Counts publications and exchanges. The network's thread owns it, and any thread may read it."""

    def __init__(self) -> None:
        self.exchanged = 0
        self.due = 0  # exchanges that should have taken place
        self.publication: int | None = None  # the number of the last parameters that the loop has offered
        self.published_at = -math.inf
        self.last_interval = 1.0  # seconds between the last two publications
        self._intervals = collections.deque([self.last_interval], 5)

    @property
    def interval(self) -> float:
        """The median seconds between two offers of parameters, so that an evaluation does not count."""
        return statistics.median_low(self._intervals)

    def note_publication(self, number: int, now: float) -> None:
        """Record that the training loop has offered its parameters at time `now`."""
        if now > self.published_at > -math.inf:
            self.last_interval = now - self.published_at
            self._intervals.append(self.last_interval)
        self.published_at = now
        self.publication = number

    def count_exchanged(self, count: int) -> None:
        self.exchanged += count

    def count_due(self, count: int) -> None:
        """Add to the number of exchanges that should have taken place."""
        self.due += count
