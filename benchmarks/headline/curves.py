"""From the events of an arm's hosts to its rows of the CSV file."""

import pathlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.headline.evaluation import Evaluator
from benchmarks.headline.recording import AVERAGED, BACK, COMPUTE, KILLED, POINT, START, Adapter, Event, read_events
from benchmarks.headline.settings import HOSTS, Settings

Row = dict[str, Any]


def rows_of(arm: str, settings: Settings, evaluator: Evaluator) -> list[Row]:
    """A row for each point and each other event, with the time of the last host that has come to it.

    `hosts` is the number of adapters in the mean, and `megabytes` the mean of what the hosts have sent.
    """
    folder = settings.workdir / arm
    events = read_events(folder)
    starts = _of_kind(events, START)
    common = {"arm": arm, "model": settings.model, "rate": settings.rate}

    def row(kind: str, own: Sequence[Event], losses: dict[str, float]) -> Row:
        last = own[-1]
        sent = _sent_until(events, last) - sum(start.sent for start in starts)
        return common | {
            "kind": kind,
            "steps": max(event.steps for event in own),
            "seconds": round(last.time - starts[0].time, 2),
            "megabytes": round(sent / HOSTS / 1e6, 4),
            "hosts": len(own),
            **{name: round(loss, 5) for name, loss in losses.items()},
        }

    rows = [row(POINT, starts, evaluator.first_losses) | {"seconds": 0.0}]
    for number in range(1, settings.points + 1):
        if own := [event for event in _of_kind(events, POINT) if event.number == number]:
            rows.append(row(POINT, own, evaluator.losses(mean_adapter(folder, own))))
    if own := _of_kind(events, AVERAGED):
        rows.append(row(AVERAGED, own, evaluator.losses(mean_adapter(folder, own[:1]))))
    rows += [row(event.kind, [event], {}) for event in events if event.kind in (KILLED, BACK)]
    if own := [event for event in _of_kind(events, COMPUTE) if event.host == 0]:
        rows.append(common | {"kind": COMPUTE, "steps": 1, "seconds": round(own[1].time - own[0].time, 2)})
    return rows


def mean_adapter(folder: pathlib.Path, events: Sequence[Event]) -> Adapter:
    adapters = []
    for event in events:
        with np.load(event.adapter_file(folder)) as stored:
            adapters.append(dict(stored))
    return {name: np.mean([adapter[name] for adapter in adapters], axis=0) for name in adapters[0]}


def _of_kind(events: Sequence[Event], kind: str) -> list[Event]:
    return [event for event in events if event.kind == kind]


def _sent_until(events: Sequence[Event], last: Event) -> int:
    """The sum of each host's latest count."""
    return sum({event.host: event.sent for event in events if event.time <= last.time}.values())
