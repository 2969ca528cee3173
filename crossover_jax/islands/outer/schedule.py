"""Decides when each segment of the model is sent, by a tick counter that the fastest island advances. No I/O."""

import threading
from typing import NamedTuple

DELAYS_IN_A_PERIOD = 4  # the least ratio of period to delay; outer steps that come a whole period late are unstable


class Departure(NamedTuple):
    """A segment that is due, and this island's steps since it was due last."""

    tick: int
    steps: int


class Schedule:
    """Segment `tick % every` is due at each tick. The training loop calls `step`; the network's thread calls the rest.

    A step advances the tick by one, or to the newest one that the island has heard of. While a quarter of the segments
    wait for their means, steps do not advance it. So the period is at least four times the delay.

    >>> schedule = Schedule(every=8)
    >>> [[departure.tick for departure in schedule.step(has_trained=True)] for _ in range(3)]
    [[0], [1], []]
    >>> schedule.hear(3)
    >>> schedule.step(has_trained=True)
    [Departure(tick=2, steps=4), Departure(tick=3, steps=4)]
    """

    def __init__(self, every: int):
        self.every = every
        self.tick = -1  # the newest tick that this island knows of
        self.steps = 0
        self.under_way: frozenset[int] = frozenset()  # segments that were sent and wait for their means
        self._last_sent = [Departure(-1, 0)] * every  # by segment: the tick and the total steps when it was last sent
        self._stepped_tick = -1  # the tick at the last training step
        self._served_tick = -1  # the last tick whose segment was sent or skipped
        self._lock = threading.Lock()

    @property
    def is_due(self) -> bool:
        """Whether a segment is due for its outer step, and has not been sent yet."""
        return self.tick > self._served_tick

    def hear(self, tick: int) -> None:
        """Advance to a peer's position in the schedule, if that is further."""
        with self._lock:
            self.tick = max(self.tick, tick)

    def resume(self, tick: int, served_tick: int) -> None:
        """Restore the schedule from a checkpoint. The segments that were in flight then are sent again."""
        with self._lock:
            self.tick = max(self.tick, tick)
            self._stepped_tick, self._served_tick = tick, served_tick

    def step(self, *, has_trained: bool) -> list[Departure]:
        """Count a call of the training loop, and return the segments to send now."""
        with self._lock:
            if has_trained:
                self.steps += 1
                if len(self.under_way) < max(self.every // DELAYS_IN_A_PERIOD, 1):
                    self.tick = max(self.tick, self._stepped_tick + 1)
            self._stepped_tick = self.tick
        return self.departures()

    def departures(self) -> list[Departure]:
        """Return the due segments, and mark them as in flight. Until `arrive`, they miss their further turns."""
        with self._lock:
            departures = []
            for tick in range(max(self._served_tick, self.tick - self.every) + 1, self.tick + 1):
                segment = tick % self.every
                if segment not in self.under_way:
                    departures.append(Departure(tick, self.steps - self._last_sent[segment].steps))
                    self._last_sent[segment] = Departure(tick, self.steps)
                    self.under_way |= {segment}
            self._served_tick = self.tick
            return departures

    def arrive(self, segment: int) -> None:
        """Mark a segment's outer step as no longer in flight."""
        with self._lock:
            self.under_way -= {segment}

    def may_overwrite(self, segment: int, delay: int) -> bool:
        """Return whether a segment's outer step is complete, and `delay` steps or ticks old by the next step's end."""
        left = self._last_sent[segment]
        return segment not in self.under_way and max(self.steps + 1 - left.steps, self.tick - left.tick) >= delay
