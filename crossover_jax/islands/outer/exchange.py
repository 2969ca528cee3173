"""The training loop's side of outer steps: it overwrites what has taken one, and copies the segments that are due."""

import functools
import statistics
import zlib
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, bytes_of
from crossover_jax.islands.outer.arithmetic import arithmetic_of
from crossover_jax.islands.outer.background import Background
from crossover_jax.islands.outer.replica import Replica, State, Version
from crossover_jax.islands.outer.schedule import Departure, Schedule
from crossover_jax.islands.outer.segments import Arrays, SegmentedParameters
from crossover_jax.islands.outer.sender import Snapshot

MOST_MEANS = 8  # that are kept of each part, for islands that have missed them


class _Leaving(NamedTuple):
    departure: Departure
    versions: list[Version | None]


class OuterSteps:
    """An island's `Exchange` by outer steps. Its first host alone keeps φ and talks to the peers.

    `start` runs a coroutine in the network's thread, and `now` tells that thread's time.
    """

    is_busy = False  # a mean that comes too late is left out of the last one, with the change that went into it

    def __init__(
        self,
        node: Node,
        parameters: SegmentedParameters,
        start: Callable[[Coroutine], None],
        now: Callable[[], float],
        *,
        pause: float,
        timeout: float,
        donate: bool,
    ):
        settings = parameters.settings
        self._node = node
        self._parameters = parameters
        self._hosts = parameters.hosts
        self._delay = settings.delay
        self._start = start
        self._now = now
        self._donate = donate
        self._arithmetic = arithmetic = arithmetic_of(parameters.codec, settings)
        num_means = min(max(arithmetic.row_bytes // (2 * arithmetic.message_bytes), 1), MOST_MEANS)  # half a model
        self.replica = Replica(node.name, settings.every, parameters.codec.num_owners, num_means)
        self._schedule = Schedule(settings.every)
        self._background = Background(
            node, self._schedule, self.replica, arithmetic, start, pause=pause, timeout=timeout
        )
        node.more_status.append(self._status)
        if not self._hosts.is_first:
            node.more_hello = dict
        self._written: list[list[Version | None]] = [[None] * len(parts) for parts in self.replica.segments]  # into θ
        self._periods = [settings.every] * settings.every  # own steps between the last two outer steps of each segment
        self._leaving: list[_Leaving] = []
        self._to_read: list[int] = []
        self._has_begun = False

    def compilations(self) -> list[Callable[[], Any]]:
        on_devices = functools.partial(self._parameters.compile, donate=self._donate)
        return [on_devices, self._arithmetic.compile]

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool) -> None:
        """φ begins as the parameters, unless the run is under way: then the parts are fetched from the peers."""
        if self._has_begun and not is_taken:
            return
        self._has_begun = True
        updates, total = self._background.updates, self._node.clock.total
        updates.first_work = 0.0 if is_taken else total
        is_fetched = self._hosts.tell({"fetched": is_taken and total > 0})[0]["fetched"]
        for segment, parts in enumerate(self.replica.segments):
            rows = (
                None if leaves is None or is_fetched else list(map(np.asarray, self._parameters.read(leaves, segment)))
            )
            for part in parts if self._hosts.is_first else ():
                part.replace(None if rows is None else updates.first_state([array[part.row] for array in rows]))
                part.error = None
            self._written[segment] = [part.version for part in parts]

    async def run(self) -> None:
        if self._hosts.is_first:
            await self._background.run()

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        schedule = self._schedule
        self._background.called_at = self._now()
        arrived = [segment for segment in range(schedule.every) if schedule.may_overwrite(segment, self._delay)]
        departures = schedule.step(delivered) if self._hosts.is_first else []
        # A row that is overwritten now has not trained from its new version.
        self._leaving = [_Leaving(x, self._written[x.tick % schedule.every]) for x in departures]
        return self._overwrite(params, arrived, [x.tick % schedule.every for x in departures if x.steps])

    def offer(self, params: PyTree) -> None:
        leaves = self._parameters.leaves_of(params)
        copies = {segment: self._parameters.read(leaves, segment) for segment in self._to_read}
        for departure, versions in self._leaving:
            segment = departure.tick % self._schedule.every
            snapshot = Snapshot(copies[segment], versions) if segment in copies else None
            self._start(self._background.send(departure, snapshot))
            if departure.tick >= self._schedule.every:
                self._periods[segment] = departure.steps
        self._start(self._note_publication(self._node.steps))

    def last(self, params: PyTree) -> PyTree:
        return self._overwrite(params, range(self._schedule.every), [])

    def references(self) -> Sequence[np.ndarray | None]:
        return []

    def _status(self) -> Head:
        versions = [part.version for part in self.replica]
        return {
            "tick": self._schedule.tick,
            "period": statistics.median_low(self._periods),
            "missing_parts": sum(not part.is_current for part in self.replica),
            "digest": f"{zlib.crc32(repr(versions).encode()):08x}",
        }

    async def _note_publication(self, number: int) -> None:
        self._node.note_publication(number)

    def _overwrite(self, params: PyTree, segments: Sequence[int], to_read: list[int]) -> PyTree:
        """Write the rows of these segments that are newer than θ's, on all hosts. All hear what to read afterwards."""
        news = [(segment, states) for segment in segments if any(states := self._new_states(segment))]
        plan, _ = self._hosts.tell({"read": to_read, "write": len(news)})
        self._to_read = plan["read"]
        leaves = self._parameters.leaves_of(params)
        for number in range(plan["write"]):
            segment, states = news[number] if self._hosts.is_first else (0, [])
            is_new = [state is not None for state in states]
            (segment, is_new), rows = self._of_first_host([segment, is_new], self._take_rows(segment, states))
            leaves = self._parameters.write(leaves, segment, rows, np.array(is_new), donate=self._donate)
        return self._parameters.with_leaves(params, leaves) if plan["write"] else params

    def _new_states(self, segment: int) -> list[State | None]:
        states = [part.state if part.is_current else None for part in self.replica.segments[segment]]
        written = self._written[segment]
        return [x if x is not None and x.stamp.version != old else None for x, old in zip(states, written, strict=True)]

    def _take_rows(self, segment: int, states: Sequence[State | None]) -> Arrays:
        """The φ of these states as a segment, which counts as written from now on."""
        rows = self._parameters.zeros()
        written = self._written[segment] = list(self._written[segment])  # a snapshot has the old list
        for row, state in enumerate(states):
            if state is not None:
                written[row] = state.stamp.version
                for array, slow in zip(rows, state.values.slow, strict=True):
                    array[row] = slow
        return rows

    def _of_first_host(self, said: list[Any], rows: Arrays) -> tuple[list[Any], Arrays]:
        if self._hosts.count == 1:
            return said, rows
        body = b"".join(map(bytes_of, rows))
        head, told = self._hosts.tell({"said": said, "body": len(body)}, body)
        pieces = np.split(told, np.cumsum([array.nbytes for array in rows[:-1]], dtype=int))
        return head["said"], [x.view(like.dtype).reshape(like.shape) for x, like in zip(pieces, rows, strict=True)]
