"""Limits how far an island runs ahead of peers with other data, which would bias the model towards its own data."""

from collections.abc import Collection, Mapping

from crossover_jax.islands.protocol.clock import by_island


class Lead:
    """Tracks how many steps the island `name` is ahead of each peer, since it has started.

    At a lead of `limit` the island waits, until that peer takes a step or has taken none for `wait` seconds. The
    recorded lead never exceeds `limit`: a peer that made up for a long absence would train alone for equally long.

    >>> lead = Lead("a", limit=10, wait=300.0)
    >>> calls = (0, 0, 0.0), (9, 0, 1.0), (10, 0, 2.0), (10, 1, 3.0), (11, 1, 4.0), (11, 1, 304.0)
    >>> [lead.awaited({"a@1": a, "b@1": b}, ["b"], now) for a, b, now in calls]
    [[], [], ['b'], [], ['b'], []]
    """

    def __init__(self, name: str, limit: float, wait: float):
        self._name = name
        self._limit = limit
        self._wait = wait
        self._steps: dict[str, float] = {}  # of each island, at the last call
        self._leads: dict[str, float] = {}
        self._stepped_at: dict[str, float] = {}

    def awaited(self, counts: Mapping[str, float], peers: Collection[str], now: float) -> list[str]:
        """Update the leads from the step `counts`, and return the peers that this island must wait for."""
        before, steps = self._steps, by_island(counts)
        self._steps = steps
        for peer in peers:
            if peer not in self._leads:
                self._leads[peer], self._stepped_at[peer] = 0.0, now
                continue
            own, theirs = (steps[name] - before[name] for name in (self._name, peer))
            self._leads[peer] = min(self._leads[peer] + own - theirs, self._limit)
            if theirs:
                self._stepped_at[peer] = now
        behind = [peer for peer in sorted(peers) if self._leads[peer] >= self._limit]
        return [peer for peer in behind if now < self._stepped_at[peer] + self._wait]
