"""Detects that an island has been suspended or stalled for so long that it must join again."""

import math

from crossover_jax.islands.lifecycle.lag import Lag


class Watchdog:
    """Notices a process that was stopped for `patience` seconds, and a training loop that has stalled.

    The network thread calls `beat`, and keeps doing so during a long step. The training thread calls `check`, which
    decides whether the state is stale. `begin` resets that verdict while the training thread is blocked in `join`.
    """

    def __init__(self) -> None:
        # The heartbeat
        self._beat_at = math.inf
        self._num_stops = 0
        # The verdict
        self.missed = 0.0  # the samples that peers trained on during the last stall
        self._lag = Lag()
        self._is_stale = False
        self._num_reported_stops = 0

    @property
    def is_away(self) -> bool:
        """Whether the island's state is stale, so that it must join again."""
        return self._is_stale or self._num_stops > self._num_reported_stops

    def begin(self, now: float, total: float) -> None:
        """Start watching an island that has joined at time `now`, when the run had trained on `total` samples."""
        self._beat_at = now
        self._lag.begin(total)
        self.reset()

    def beat(self, now: float, patience: float) -> None:
        """Record a heartbeat. A gap of over `patience` seconds means that the process was suspended."""
        self._num_stops += now - self._beat_at > patience
        self._beat_at = now

    def check(
        self, now: float, total: float, *, interval: float, patience: float, max_lag: float, is_overtaken: bool
    ) -> None:
        """Decide whether the state is stale. The training loop calls this about every `interval` seconds."""
        # After a stop, the loop may run before the next heartbeat.
        self._is_stale |= now - self._beat_at > patience or is_overtaken
        if not self.is_away:
            self.missed = self._lag.at_call(now, total, interval)
            self._is_stale = self.missed > max_lag

    def reset(self) -> None:
        """Clear the verdict that the state is stale, once the training loop has been told."""
        self._is_stale = False
        self._num_reported_stops = self._num_stops
