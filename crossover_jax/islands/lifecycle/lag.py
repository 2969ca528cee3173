"""Measures how much the peers have trained while one island's training loop stalled."""

import math

STALL_FACTOR = 4  # a gap between two calls is a stall if it exceeds the usual interval by this factor


class Lag:
    """Measures how far the clock, the run's total sample count, has advanced during the loop's last stall.

    A jump of the clock in an ordinary step does not count: then a partition has ended, and both sides have trained.

    >>> lag = Lag()
    >>> lag.begin(0.0)
    >>> calls = (30, 10.0), (31, 12.0), (32, 900.0), (60, 960.0), (61, 962.0), (62, 964.0)  # time and clock
    >>> [lag.at_call(now, total, interval=1.0) for now, total in calls]
    [10.0, 12.0, 0.0, 60.0, 62.0, 0.0]
    """

    def __init__(self) -> None:
        self.begin(0.0)

    def begin(self, total: float) -> None:
        """Start measuring at the run's sample count `total`. The first step counts as a stall, because it compiles."""
        self._called_at = -math.inf
        self._total = total
        self._before_stall: float | None = None

    def at_call(self, now: float, total: float, interval: float) -> float:
        """Return the samples that peers trained on during a stall, or 0. Calls are usually `interval` seconds apart.

        A stall also counts at the following call, because a suspended process gets its peers' counts only by then.
        """
        since = self._before_stall
        self._before_stall = None
        if now - self._called_at > STALL_FACTOR * interval:
            self._before_stall = self._total
        if since is None:
            since = self._before_stall
        self._called_at = now
        self._total = total
        return 0.0 if since is None else total - since
