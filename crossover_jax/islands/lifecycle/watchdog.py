"""Detects that an island has been suspended or stalled for so long that it must join again."""

import math

STALL_FACTOR = 4  # a gap between two calls is a stall if it exceeds the usual interval by this factor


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
