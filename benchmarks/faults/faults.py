"""The faults of a storm: a seeded schedule, in which each fault has its victims and its window."""

import random
import signal
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.faults.control import FIRST, WINDOWS
from benchmarks.faults.fleet import Fleet
from benchmarks.faults.links import Links

KILLED, STOPPED, SLOW, LATE, OLD, EMPTY, ALL_BUT_ONE, DOWN, HALF, LOSS, PARTITION = FAULTS = (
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
)
OF_LINKS = (DOWN, HALF, LOSS, PARTITION)
AIMED = (KILLED, STOPPED)  # once in each window; other faults come at any time
ANY = "any time"
STOP_S, CUT_S, AWAY_S = 10.0, 20.0, 5.0  # seconds that an island is stopped, a link cut, a killed island away
AIM_S = 15.0  # seconds that an island has to reach a window; then it is hit from outside
PATIENCE_S = 600.0  # seconds that a victim has to return
TIMES_SLOWER, LOST = 5.0, 0.01


class Planned(NamedTuple):
    """A fault, and the window at which it is aimed."""

    fault: str
    window: str = ANY

    @classmethod
    def of(cls, text: str) -> "Planned":
        """From "fault" or "fault:window". Raises `ValueError`."""
        fault, _, window = text.partition(":")
        if fault not in FAULTS or window not in ("", *WINDOWS) or (window and fault not in AIMED):
            raise ValueError(
                f"a fault must be one of {', '.join(FAULTS)}, and behind {' or '.join(AIMED)} there may be a colon and "
                f"one of {', '.join(WINDOWS)}, got {text!r}."
            )
        return cls(fault, window or ANY)


class Event(NamedTuple):
    """A fault that has happened; times in seconds since the epoch."""

    fault: str
    window: str  # in which the victim was hit, as far as known
    victims: tuple[str, ...]
    at: float
    until: float  # end of the fault: the victim was restarted or resumed, or its link repaired
    is_new_life: bool = False  # whether the victims' processes were started at `until`


def schedule(seed: int, with_links: bool) -> list[Planned]:
    """All faults, in an order that depends on the seed. Faults that can be aimed come once per window."""
    planned = [Planned(fault, window) for fault in AIMED for window in WINDOWS]
    planned += [Planned(fault) for fault in FAULTS if fault not in AIMED and (with_links or fault not in OF_LINKS)]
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
        do: dict[str, Callable[[str], Event]] = {
            KILLED: self._killed,
            STOPPED: self._stopped,
            SLOW: self._slow,
            LATE: self._late,
            OLD: lambda window: self._comes_back(OLD, self.fleet.make_old),
            EMPTY: lambda window: self._comes_back(EMPTY, self.fleet.make_empty),
            ALL_BUT_ONE: self._all_but_one,
            PARTITION: self._partition,
            DOWN: lambda window: self._link(DOWN),
            HALF: lambda window: self._link(HALF),
            LOSS: lambda window: self._link(LOSS),
        }
        return do[planned.fault](planned.window)

    def _victim(self) -> str:
        """A living island other than the last victim."""
        self._last = self._rng.choice([name for name in self.fleet.alive() if name != self._last])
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
            at = self.fleet.hit(victim, AIM_S)
        return (self.fleet.send(victim, number), ANY) if at is None else (at, window)

    def _killed(self, window: str) -> Event:
        victim = self._victim()
        at, window = self._hit(victim, window, signal.SIGKILL)
        self.fleet.wait_for_end(victim)
        return Event(KILLED, window, (victim,), at, self.fleet.start(victim), True)

    def _stopped(self, window: str) -> Event:
        victim = self._victim()
        at, window = self._hit(victim, window, signal.SIGSTOP)
        time.sleep(max(0.0, at + STOP_S - time.time()))
        return Event(STOPPED, window, (victim,), at, self.fleet.send(victim, signal.SIGCONT))

    def _slow(self, window: str) -> Event:
        victim = self._victim()
        self.slow.append(victim)
        at = self.fleet.slow_down(victim, TIMES_SLOWER * self.pace_ms)
        return Event(SLOW, window, (victim,), at, at)

    def _late(self, window: str) -> Event:
        name = self.later.pop(0)
        at = self.fleet.start(name)
        return Event(LATE, window, (name,), at, at, True)

    def _comes_back(self, fault: str, change: Callable[[str], None]) -> Event:
        victim = self._victim()
        at = self._kill(victim)
        time.sleep(AWAY_S)
        change(victim)
        return Event(fault, ANY, (victim,), at, self.fleet.start(victim), True)

    def _kill(self, *victims: str) -> float:
        at = min([self.fleet.send(victim, signal.SIGKILL) for victim in victims])
        for victim in victims:
            self.fleet.wait_for_end(victim)
        return at

    def _all_but_one(self, window: str) -> Event:
        alive = self.fleet.alive()
        # The survivor must not be a slowed island: its steps are what is compared.
        left = self._rng.choice([name for name in alive if name not in self.slow])
        victims = tuple(name for name in alive if name != left)
        at = self._kill(*victims)
        time.sleep(AWAY_S)
        return Event(ALL_BUT_ONE, window, victims, at, min([self.fleet.start(victim) for victim in victims]), True)

    def _link(self, fault: str) -> Event:
        assert self.links is not None
        victim, at = self._victim(), time.time()
        change = {DOWN: self.links.down, HALF: self.links.halve, LOSS: lambda name: self.links.lose(name, LOST)}
        change[fault](victim)
        time.sleep(CUT_S)
        self.links.repair(victim)
        return Event(fault, ANY, (victim,), at, time.time())

    def _partition(self, window: str) -> Event:
        assert self.links is not None
        alive = self._rng.sample(self.fleet.alive(), len(self.fleet.alive()))
        half, at = tuple(sorted(alive[: len(alive) // 2])), time.time()
        self.links.part(half)
        time.sleep(CUT_S)
        self.links.heal()
        return Event(PARTITION, window, half, at, time.time())
