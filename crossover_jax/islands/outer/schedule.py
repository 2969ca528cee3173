"""When an island's segments leave: by ticks, which the fastest island advances. No input or output."""

import threading
from typing import NamedTuple

DELAYS_IN_A_PERIOD = 4  # overwriting loses the steps of the delay


class Departure(NamedTuple):
    """A segment that is due, and what this island has done since it was due last."""

    tick: int
    steps: int
    delivered: float


class Schedule:
    """Segment `tick % every` is due at each tick. The training loop calls `step`; the network's thread calls the rest.

    A step advances the tick by one, or to the newest one that the island has heard of. While a quarter of the segments
    wait for their means, steps do not advance it. So the period is at least four times the delay.

    >>> schedule = Schedule(every=8)
    >>> [[departure.tick for departure in schedule.step(1.0)] for _ in range(3)]
    [[0], [1], []]
    >>> schedule.hear(3)
    >>> schedule.step(1.0)
    [Departure(tick=2, steps=4, delivered=4.0), Departure(tick=3, steps=4, delivered=4.0)]
    """

    def __init__(self, every: int):
        self.every = every
        self.tick = -1  # the newest that is known
        self.steps = 0
        self.under_way: frozenset[int] = frozenset()  # segments
        self._left = [Departure(-1, 0, 0.0)] * every  # when each last left, with this island's totals by then
        self._delivered = 0.0
        self._stepped_tick = -1  # at the last step
        self._served_tick = -1  # up to which segments have left
        self._lock = threading.Lock()

    @property
    def is_due(self) -> bool:
        return self.tick > self._served_tick

    def hear(self, tick: int) -> None:
        with self._lock:
            self.tick = max(self.tick, tick)

    def step(self, delivered: float) -> list[Departure]:
        """Count a call of the training loop; one that has delivered nothing is no step."""
        with self._lock:
            if delivered:
                self.steps += 1
                self._delivered += delivered
                if len(self.under_way) < max(self.every // DELAYS_IN_A_PERIOD, 1):
                    self.tick = max(self.tick, self._stepped_tick + 1)
            self._stepped_tick = self.tick
        return self.departures()

    def departures(self) -> list[Departure]:
        """The segments that are due. They are under way until `arrive`, and meanwhile miss their ticks."""
        with self._lock:
            departures = []
            for tick in range(max(self._served_tick, self.tick - self.every) + 1, self.tick + 1):
                segment = tick % self.every
                if segment not in self.under_way:
                    last = self._left[segment]
                    departures.append(Departure(tick, self.steps - last.steps, self._delivered - last.delivered))
                    self._left[segment] = Departure(tick, self.steps, self._delivered)
                    self.under_way |= {segment}
            self._served_tick = self.tick
            return departures

    def arrive(self, segment: int) -> None:
        with self._lock:
            self.under_way -= {segment}

    def may_overwrite(self, segment: int, delay: int) -> bool:
        """Whether a segment has come back, and left at least `delay` steps or ticks before the next step's end."""
        left = self._left[segment]
        return segment not in self.under_way and max(self.steps + 1 - left.steps, self.tick - left.tick) >= delay
