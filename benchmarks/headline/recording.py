"""What a host notes during an arm: events with their time and bytes, and its adapter at some of them.

Hosts share a kernel, so they have one monotonic clock. PyTorch's interpreter imports this too.
"""

import json
import pathlib
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from benchmarks.headline.settings import HOSTS, Settings

START = "start"
COMPUTE = "compute"  # one step without an exchange, before the start; PyTorch only
POINT = "point"  # of a curve; the last one is at the end of training
AVERAGED = "averaged"  # the host has the mean of all
KILLED = "killed"
BACK = "back"
POLL = 0.01  # seconds

Adapter = Mapping[str, np.ndarray]  # by the names of peft's files


class Event(NamedTuple):
    host: int
    kind: str
    number: int  # of a point
    steps: float  # rows that all hosts together have trained on, over the number of hosts
    time: float
    sent: int  # bytes

    def adapter_file(self, folder: pathlib.Path) -> pathlib.Path:
        return folder / f"host{self.host}.{self.kind}{self.number}.npz"


class Recorder:
    """The notes of one host, in the folder of an arm."""

    def __init__(self, settings: Settings, folder: pathlib.Path, host: int):
        self.settings = settings
        self.folder = folder
        self.host = host
        self._number = 0

    def note(self, kind: str, steps: float = 0.0, adapter: Adapter | None = None, number: int = 0) -> None:
        event = Event(self.host, kind, number, steps, time.monotonic(), sent_bytes())
        if adapter is not None:
            np.savez(event.adapter_file(self.folder), **adapter)
        with open(self.folder / f"host{self.host}.jsonl", "a") as file:
            file.write(json.dumps(event._asdict()) + "\n")

    def say_ready(self) -> None:
        (self.folder / f"host{self.host}.ready").touch()

    def are_all_ready(self) -> bool:
        return all((self.folder / f"host{host}.ready").exists() for host in range(HOSTS))

    def start_with_all(self) -> None:
        self.say_ready()
        while not self.are_all_ready():
            time.sleep(POLL)
        self.note(START)

    def come_back(self, steps: float) -> None:
        """Go on in the middle of a run, without the points that have passed."""
        self._number = self._number_at(steps)
        self.note(BACK, steps)

    def after_step(self, steps: float, adapter: Callable[[], Adapter]) -> None:
        """Keep the adapter if the run has passed a point of the curve."""
        number = self._number_at(steps)
        if number > self._number:
            self._number = number
            self.note(POINT, steps, adapter(), number)

    def _number_at(self, steps: float) -> int:
        return min(int(steps * self.settings.points / self.settings.steps), self.settings.points)


def read_events(folder: pathlib.Path) -> list[Event]:
    """The events of all hosts, by their time."""
    events = []
    for path in folder.glob("host*.jsonl"):
        lines = path.read_text().split("\n")[:-1]  # a host may be in the middle of its last one
        events += [Event(**json.loads(line)) for line in lines]
    return sorted(events, key=lambda event: event.time)


def sent_bytes() -> int:
    """What the kernel has counted at this host's interface."""
    for line in pathlib.Path("/proc/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == "eth0":
            return int(counters.split()[8])
    raise RuntimeError("this process must run on a host of `benchmarks.network.hosts`, and has no interface eth0.")
