"""The progress of a run, counted in samples. These counts only grow, until an island takes another state.

There is one count for each life: one start of an island's process, named "name@incarnation". The samples that a life
has trained on are called "delivered".
"""

import collections
import re
import threading
from collections.abc import Mapping
from typing import Any

MAX_COUNT = 1e18  # the upper bound of one life's count
MAX_LIVES = 4096  # the number of counts that are kept; this many always fit into a message header
LIVES_PER_MESSAGE = 64  # the number of counts that an ordinary message carries
LIFE_PATTERN = re.compile("[a-z0-9-]{1,63}@[0-9]{1,19}")


def island_of(life: str) -> str:
    """Return the name in "name@incarnation"."""
    return life.rpartition("@")[0]


def by_island(counts: Mapping[str, float]) -> collections.defaultdict[str, float]:
    """Sum each island's samples over all its lives."""
    samples = collections.defaultdict(float)
    for life, count in counts.items():
        samples[island_of(life)] += count
    return samples


class Clock:
    """What one island knows of the examples (or tokens, or steps) that all islands have delivered.

    Each life of an island, from start to end, has its own count. Merging two clocks takes the larger count
    of each life. So no count is lost when an island dies, and nothing is counted twice.

    >>> a, b = Clock({"a@1": 64.0}), Clock({"b@7": 32.0, "a@1": 48.0})
    >>> a.merge(b.counts)
    >>> a.total
    96.0
    """

    def __init__(self, counts: Mapping[str, float] | None = None):
        self.counts: dict[str, float] = dict(counts or {})
        self._own: dict[str, float] = {}  # the count of this island's current life
        self._turn = 0  # the index of the first of the older counts that the next message repeats
        self._lock = threading.Lock()  # the training loop adds, the network's thread merges

    @property
    def total(self) -> float:
        """Examples that all islands have delivered in all their lives."""
        return sum(self.counts.values(), 0.0)

    @property
    def latest(self) -> dict[str, float]:
        """The sample counts for the next message: the most recently updated ones, and a rotating slice of the rest.

        Repeating older counts lets a peer that has missed them catch up.
        """
        half, known = LIVES_PER_MESSAGE // 2, [*self.counts.items()]
        self._turn = (self._turn + half) % max(len(known) - half, 1)
        return dict(known[:-half][self._turn : self._turn + half] + known[-half:])

    def add(self, life: str, delivered: float | int) -> None:
        """Add `delivered` samples to the count of this island's current start, `life`."""
        delivered = float(delivered)  # may be an array's element
        with self._lock:
            self._own = {life: self.counts.get(life, 0.0) + delivered}
            self._store_counts({})

    def merge(self, counts: Mapping[str, Any], *, keep_zeros: bool = False) -> None:
        """Merge another island's counts; entries that cannot be counts are left out.

        Beyond `MAX_LIVES` entries, the largest counts are kept, so the total never decreases. Pass `keep_zeros` for the
        counts that come with a state: the founder's life identifies the run, even if the founder has not trained yet.
        """
        with self._lock:
            grown, known = {}, self.counts
            for life, count in counts.items():
                # A larger integer would make the sum raise.
                if not isinstance(count, int | float) or not 0 <= count < MAX_COUNT:
                    continue
                is_news = count > known.get(life, 0.0) or (keep_zeros and life not in known)
                if is_news and LIFE_PATTERN.fullmatch(life):
                    grown[life] = float(count)
            self._store_counts(grown)

    def replace(self, counts: Mapping[str, Any]) -> None:
        """Go on from the counts of another state. Training that was discarded with the old one no longer counts."""
        other = Clock()
        other.merge(counts, keep_zeros=True)
        with self._lock:
            self.counts, self._own = other.counts, {}

    def _store_counts(self, grown: dict[str, float]) -> None:
        """Store the counts that have grown as the most recent. The own count comes last, so it is always sent."""
        grown |= self._own
        counts = {life: count for life, count in self.counts.items() if life not in grown} | grown
        if len(counts) >= MAX_LIVES:  # one entry is reserved for this island, even before it has trained
            for life in sorted(counts.keys() - self._own.keys(), key=counts.__getitem__)[: 1 - MAX_LIVES]:
                del counts[life]
        self.counts = counts  # replaced atomically, because other threads read it
