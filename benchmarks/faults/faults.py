"""The faults of a storm: a seeded schedule, in which each fault has its victims and its window."""

import random
import signal
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.faults.control import FIRST, WINDOWS
from benchmarks.faults.fleet import Fleet
from benchmarks.faults.links import Links

KILLED, STOPPED, SLOW, LATE, OLD, EMPTY, ALL_BUT_ONE, DOWN, HALF, LOSS, PARTITION, GONE = FAULTS = (
    "killed",
    "stopped",
    "slow",
    "late",  # a new island joins
    "old state",  # killed, then restarted with an old checkpoint
    "empty",  # killed, then restarted without a checkpoint
    "all but one",  # all islands but one are killed
    "link down",
    "half bandwidth",
    "packet loss",
    "partition",
    "gone",  # killed for good
)
OF_LINKS = (DOWN, HALF, LOSS, PARTITION)
UNNAMED = (LATE, ALL_BUT_ONE, PARTITION)  # their victims cannot be chosen
AIMED = (KILLED, STOPPED)  # once in each window; other faults come at any time
ANY = "any time"
STOP_S, CUT_S, AWAY_S = 10.0, 20.0, 5.0  # seconds that an island is stopped, a link cut, a killed island away
AIM_S = 15.0  # seconds that an island has to reach a window; then it is hit from outside
AIM_STEPS = 30  # or so many steps, if they take longer
PATIENCE_S = 600.0  # seconds that a victim has to return
TIMES_SLOWER, LOST = 5.0, 0.01


class Planned(NamedTuple):
    """A fault, the window at which it is aimed, and its victim unless that is drawn."""

    fault: str
    window: str = ANY
    victim: str | None = None

    @classmethod
    def of(cls, text: str) -> "Planned":
        """From "fault" or "fault:window", perhaps followed by "@island". Raises `ValueError`."""
        aimed, _, victim = text.partition("@")
        fault, _, window = aimed.partition(":")
        if fault not in FAULTS or window not in ("", *WINDOWS) or (window and fault not in AIMED):
            raise ValueError(
                f"a fault must be one of {', '.join(FAULTS)}, and behind {' or '.join(AIMED)} there may be a colon and "
                f"one of {', '.join(WINDOWS)}, got {text!r}."
            )
        if victim and fault in UNNAMED:
            raise ValueError(f"{', '.join(UNNAMED)} must come without an island's name, got {text!r}.")
        return cls(fault, window or ANY, victim or None)


class Event(NamedTuple):
    """A fault that has happened; times in seconds since the epoch."""

    fault: str
    window: str  # in which the victim was hit, as far as known
    victims: tuple[str, ...]
    at: float
    until: float  # end of the fault: the victim was restarted or resumed, or its link repaired
    is_new_life: bool = False  # whether the victims' processes were started at `until`


def schedule(seed: int, with_links: bool) -> list[Planned]:
    """All faults that an island comes back from, in an order by the seed. Those that can be aimed: once per window."""
    planned = [Planned(fault, window) for fault in AIMED for window in WINDOWS]
    others = [fault for fault in FAULTS if fault not in (*AIMED, GONE)]
    planned += [Planned(fault) for fault in others if with_links or fault not in OF_LINKS]
    random.Random(f"faults {seed}").shuffle(planned)
    return planned


class Hitter:
    """Causes faults, and chooses the victims of each among the living islands."""

    def __init__(self, fleet: Fleet, links: Links | None, names: Sequence[str], pace_ms: float, seed: int):
        self.fleet, self.links, self.pace_ms = fleet, links, pace_ms
        self.later = list(names)  # names for islands that join late
        self.slow: list[str] = []
        self._rng = random.Random(f"victims {seed}")
        self._last: str | None = None

    def bring(self, planned: Planned) -> Event:
        """Cause the fault. Returns when the fault itself is over; its victims may still be recovering."""
        do: dict[str, Callable[[Planned], Event]] = {
            KILLED: self._killed,
            STOPPED: self._stopped,
            SLOW: self._slow,
            LATE: self._late,
            OLD: lambda planned: self._comes_back(planned, self.fleet.make_old),
            EMPTY: lambda planned: self._comes_back(planned, self.fleet.make_empty),
            ALL_BUT_ONE: self._all_but_one,
            PARTITION: self._partition,
            DOWN: self._link,
            HALF: self._link,
            LOSS: self._link,
            GONE: self._gone,
        }
        return do[planned.fault](planned)

    def _victim(self, planned: Planned) -> str:
        """The one that is named, or else a living island other than the last victim."""
        self._last = planned.victim or self._rng.choice([name for name in self.fleet.alive() if name != self._last])
        return self._last

    def _hit(self, victim: str, window: str, number: signal.Signals) -> tuple[float, str]:
        """Send the signal; returns when the victim was hit, and in which window."""
        if window == FIRST:  # of a life that is started for this
            self.fleet.send(victim, signal.SIGKILL)
            self.fleet.wait_for_end(victim)
            self.fleet.aim(victim, FIRST, number)
            self.fleet.start(victim)
            at = self.fleet.hit(victim, PATIENCE_S)
        elif window == ANY:
            time.sleep(self._rng.uniform(0, 1))
            at = None
        else:
            self.fleet.aim(victim, window, number)
            at = self.fleet.hit(victim, max(AIM_S, AIM_STEPS * self.pace_ms / 1e3))
        return (self.fleet.send(victim, number), ANY) if at is None else (at, window)

    def _killed(self, planned: Planned) -> Event:
        victim = self._victim(planned)
        at, window = self._hit(victim, planned.window, signal.SIGKILL)
        self.fleet.wait_for_end(victim)
        return Event(KILLED, window, (victim,), at, self.fleet.start(victim), True)

    def _gone(self, planned: Planned) -> Event:
        victim = self._victim(planned)
        at = self._kill(victim)
        return Event(GONE, ANY, (victim,), at, at)

    def _stopped(self, planned: Planned) -> Event:
        victim = self._victim(planned)
        at, window = self._hit(victim, planned.window, signal.SIGSTOP)
        time.sleep(max(0.0, at + STOP_S - time.time()))
        return Event(STOPPED, window, (victim,), at, self.fleet.send(victim, signal.SIGCONT))

    def _slow(self, planned: Planned) -> Event:
        victim = self._victim(planned)
        self.slow.append(victim)
        at = self.fleet.slow_down(victim, TIMES_SLOWER * self.pace_ms)
        return Event(SLOW, ANY, (victim,), at, at)

    def _late(self, planned: Planned) -> Event:
        name = self.later.pop(0)
        at = self.fleet.start(name)
        return Event(LATE, ANY, (name,), at, at, True)

    def _comes_back(self, planned: Planned, change: Callable[[str], None]) -> Event:
        victim = self._victim(planned)
        at = self._kill(victim)
        time.sleep(AWAY_S)
        change(victim)
        return Event(planned.fault, ANY, (victim,), at, self.fleet.start(victim), True)

    def _kill(self, *victims: str) -> float:
        at = min([self.fleet.send(victim, signal.SIGKILL) for victim in victims])
        for victim in victims:
            self.fleet.wait_for_end(victim)
        return at

    def _all_but_one(self, planned: Planned) -> Event:
        alive = self.fleet.alive()
        # The survivor must not be a slowed island: its steps are what is compared.
        left = self._rng.choice([name for name in alive if name not in self.slow])
        victims = tuple(name for name in alive if name != left)
        at = self._kill(*victims)
        time.sleep(AWAY_S)
        return Event(ALL_BUT_ONE, ANY, victims, at, min([self.fleet.start(victim) for victim in victims]), True)

    def _link(self, planned: Planned) -> Event:
        assert self.links is not None
        victim, at = self._victim(planned), time.time()
        change = {DOWN: self.links.down, HALF: self.links.halve, LOSS: lambda name: self.links.lose(name, LOST)}
        change[planned.fault](victim)
        time.sleep(CUT_S)
        self.links.repair(victim)
        return Event(planned.fault, ANY, (victim,), at, time.time())

    def _partition(self, planned: Planned) -> Event:
        assert self.links is not None
        alive = self._rng.sample(self.fleet.alive(), len(self.fleet.alive()))
        half, at = tuple(sorted(alive[: len(alive) // 2])), time.time()
        self.links.part(half)
        time.sleep(CUT_S)
        self.links.heal()
        return Event(PARTITION, ANY, half, at, time.time())
