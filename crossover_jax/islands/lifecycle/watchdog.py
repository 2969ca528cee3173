"""Whether an island has been away for so long that it must join again."""

import math

from crossover_jax.islands.lifecycle.lag import Lag


class Watchdog:
    """Notices a process that was stopped for `patience` seconds, and a training loop that has stalled.

    The network's thread owns the heartbeat: a long step does not stop that thread. The training loop's thread owns the
    verdict, and waits in `join` while `begin` resets it.
    """

    def __init__(self) -> None:
        # The heartbeat
        self._beat_at = math.inf
        self._num_stops = 0
        # The verdict
        self.missed = 0.0  # of the clock, in the last stall
        self._lag = Lag()
        self._is_stale = False
        self._num_reported_stops = 0

    @property
    def is_away(self) -> bool:
        return self._is_stale or self._num_stops > self._num_reported_stops

    def begin(self, now: float, total: float) -> None:
        """The island has joined, at this time and clock."""
        self._beat_at = now
        self._lag.begin(total)
        self.reset()

    def beat(self, now: float, patience: float) -> None:
        """This process runs."""
        self._num_stops += now - self._beat_at > patience
        self._beat_at = now

    def check(
        self, now: float, total: float, *, interval: float, patience: float, max_lag: float, is_overtaken: bool
    ) -> None:
        """Judge at a call of the loop, which usually comes every `interval` seconds."""
        # After a stop, the loop may run before the next heartbeat.
        self._is_stale |= now - self._beat_at > patience or is_overtaken
        if not self.is_away:
            self.missed = self._lag.at_call(now, total, interval)
            self._is_stale = self.missed > max_lag

    def reset(self) -> None:
        """The loop has been told."""
        self._is_stale = False
        self._num_reported_stops = self._num_stops
