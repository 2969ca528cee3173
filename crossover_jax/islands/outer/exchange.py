"""The training loop's side of outer steps: θ follows the parts of φ that have moved, and due segments leave."""

import functools
import logging
import math
import zlib
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

import numpy as np
import optax

from crossover_jax._base.leaves import PyTree, holds
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.outer import saved
from crossover_jax.islands.outer.arithmetic import arithmetic_of
from crossover_jax.islands.outer.background import Background
from crossover_jax.islands.outer.ledger import Ledger, Receipt, weighted_sum
from crossover_jax.islands.outer.local import LocalModel, Writes
from crossover_jax.islands.outer.replica import Replica
from crossover_jax.islands.outer.rows import Progress
from crossover_jax.islands.outer.saved import OuterState
from crossover_jax.islands.outer.schedule import Departure, Schedule
from crossover_jax.islands.outer.segments import SegmentedParameters
from crossover_jax.islands.outer.sender import Snapshot

log = logging.getLogger("crossover_jax.islands")
MOST_MEANS = 8  # that are kept of each part, for islands that have missed them
# With these, updates come only in some steps. Overwriting would always take them from the same segments.
ACCUMULATING = optax.MultiStepsState, optax.ApplyEvery, optax.ConditionallyMaskState


class OuterSteps:
    """An island's `Exchange` by outer steps. Its first host alone keeps φ and talks to the peers.

    `start` runs a coroutine in the network's thread, and `now` tells that thread's time.
    """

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
        self._settings = settings = parameters.settings
        self._node = node
        self._parameters = parameters
        self._hosts = parameters.hosts
        self._start = start
        self._now = now
        self._donate = donate
        self._arithmetic = arithmetic = arithmetic_of(parameters.codec, settings)
        num_means = min(max(arithmetic.row_bytes // (2 * arithmetic.message_bytes), 1), MOST_MEANS)  # half a model
        self.replica = Replica(settings.every, parameters.codec.num_owners, num_means)
        self._schedule = Schedule(settings.every)
        self._background = Background(
            node, self._schedule, self.replica, arithmetic, start, now, pause=pause, timeout=timeout
        )
        node.more_status.append(self._status)
        if not self._hosts.is_first:
            node.more_hello = dict
        self._local = LocalModel(node.name, settings, self.replica, self._background.shares)  # of the first host
        self._has_begun = self._has_bases = False
        self._num_faults = 0  # of the background, that θ was reset for
        self._departures: list[Departure] = []
        self._to_read: list[int] = []

    def compilations(self) -> list[Callable[[], Any]]:
        on_devices = functools.partial(self._parameters.compile, donate=self._donate)
        # On all hosts: the others would wait for the first in a collective, which times out on CPUs.
        on_host = [self._arithmetic.compile, self._parameters.compile_joining]
        return [on_devices, *on_host] if self._hosts.count == 1 else on_host

    # Beginning and resuming

    def prepare(self, state: PyTree, outer_state: OuterState | None) -> None:
        self._local.keeps_all_steps = holds(state, lambda node: isinstance(node, ACCUMULATING))
        if outer_state is not None:
            saved.check(outer_state, self._parameters)

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool, outer_state: OuterState | None) -> None:
        """φ is the saved one, or begins as the parameters. In a run that is under way, peers tell what it lacks."""
        if self._has_begun and not is_taken:
            return
        self._has_begun, self._has_bases = True, False
        total = self._node.clock.total
        is_fetched = self._hosts.tell({"fetched": is_taken and total > 0})[0]["fetched"]
        if outer_state is not None and self._hosts.is_first:
            self._restore(outer_state)
        for part in self.replica:
            part.is_confirmed, part.error = not is_fetched, None
        if outer_state is not None and not is_taken:
            self._has_bases = True
            bases = [[part.state for part in parts if part.state] for parts in self.replica.segments]
            if self._hosts.is_first:
                self._local.begin(bases, Progress(*outer_state.record["pending"]), is_provisional=False)
        elif leaves is not None:
            self._begin_from(leaves, is_provisional=is_fetched)
        self._background.updates.note_size(state.values.slow for states in self._local.bases for state in states)
        if total and outer_state is None and not is_taken and self._hosts.is_first:
            log.warning(
                "%s resumes without an `outer_state`, so φ begins anew from the islands' parameters, and its momentum "
                "at zero. Save `island.outer_state()` with each checkpoint, and pass it to `join`.",
                self._node.name,
            )

    def _restore(self, outer_state: OuterState) -> None:
        for segment, parts in enumerate(self.replica.segments):
            states = saved.states_of(outer_state, segment, self._parameters, self._arithmetic)
            for part, state in zip(parts, states, strict=True):
                part.replace(state)
        self._background.shares.restore(outer_state.record["peers"])
        self._background.norms.restore(outer_state.record["norms"])
        self._schedule.resume(outer_state.record["due_tick"], served_tick=outer_state.record["tick"])

    def _begin_from(self, leaves: Sequence[Any], *, is_provisional: bool) -> None:
        """Let θ begin as these parameters, which are also φ unless they are provisional."""
        self._has_bases = True
        node, ledger = self._node, Ledger({}, {})
        if node.clock.total and not is_provisional:
            # By this receipt, which the others' φ lacks, the parameters of all islands that resume so are merged.
            work = weighted_sum((count, {life.rpartition("@")[0]: 1.0}) for life, count in node.clock.counts.items())
            ledger = Ledger(work, {node.name: Receipt(-1, node.weight, is_refused=False)})
        bases = []
        for segment, parts in enumerate(self.replica.segments):
            snapshot = Snapshot(self._parameters.read(leaves, segment))
            if self._hosts.is_first:
                bases.append([self._background.updates.first_state(snapshot.row(part.row), ledger) for part in parts])
                for part, state in zip(parts, bases[-1], strict=True) if not is_provisional else ():
                    part.replace(state)
        self._local.begin(bases, Progress(), is_provisional=is_provisional)

    def outer_state(self) -> OuterState | None:
        """The φ from which θ has trained."""
        local, record = self._local, None
        if self._has_bases and local.bases and not local.is_provisional:
            record = saved.record_of([state for states in local.bases for state in states])
            record |= {
                "pending": local.pending,
                "norms": self._background.norms.record(),
                "due_tick": self._schedule.tick,
            }
            record |= {"peers": self._background.shares.record()}
        return saved.on_all_hosts(local.bases, record, self._parameters)

    async def run(self) -> None:
        if self._hosts.is_first:
            await self._background.run()

    # Each step

    def count(self, delivered: float) -> float:
        return self._local.count(delivered)

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        schedule = self._schedule
        self._background.called_at = self._now()
        if not self._has_bases:  # `join` has not seen the parameters
            self._begin_from(self._parameters.leaves_of(params), is_provisional=True)
        if not self._hosts.is_first:
            return self._write(params, {}, [])
        arrived = {x for x in range(schedule.every) if schedule.may_overwrite(x, self._settings.delay)}
        self._departures = schedule.step(has_trained=bool(delivered))
        leaving = [departure.tick % schedule.every for departure in self._departures]
        writes = self._follow(sorted(arrived.union(leaving)))
        self._local.warn_of_gap(schedule.tick)
        return self._write(params, writes, leaving)

    def offer(self, params: PyTree) -> None:
        leaves = self._parameters.leaves_of(params)
        snapshots = {segment: Snapshot(self._parameters.read(leaves, segment)) for segment in self._to_read}
        for departure in self._departures:
            snapshot = snapshots[departure.tick % self._schedule.every]
            self._local.depart(departure, snapshot)
            self._start(self._background.send(departure.tick, snapshot))
        self._start(self._note_publication(self._node.steps))

    async def _note_publication(self, number: int) -> None:
        self._node.note_publication(number)

    def _follow(self, segments: Iterable[int]) -> Writes:
        known, self._num_faults = self._num_faults, self._background.num_faults
        return self._local.follow(segments, is_spoiled=self._num_faults > known)

    def _write(self, params: PyTree, writes: Writes, to_read: list[int]) -> PyTree:
        """Carry out the first host's writes on all hosts. All hear what to read afterwards."""
        plan, _ = self._hosts.tell({"read": to_read, "write": list(writes)})
        self._to_read = plan["read"]
        leaves = self._parameters.leaves_of(params)
        for segment in plan["write"]:
            keep, offset = np.ones(self._parameters.codec.num_owners, np.float32), self._parameters.zeros()
            for row, write in writes.pop(segment, {}).items():
                keep[row] = write.keep
                for array, values in zip(offset, write.offset, strict=True):
                    array[row] = values
            keep, *offset = self._hosts.broadcast([keep, *offset])
            leaves = self._parameters.write(leaves, segment, keep, offset, donate=self._donate)
        return self._parameters.with_leaves(params, leaves) if plan["write"] else params

    # The end

    async def settle(self, within: float) -> None:
        if self._hosts.is_first:
            await self._background.settle(within)

    def last(self, params: PyTree) -> PyTree:
        """φ plus this island's last change, if that is no outlier. Absent sites keep their share of the last mean."""
        node, background, every = self._node, self._background, self._schedule.every
        params = self._write(params, self._follow(range(every)), [])
        leaves = self._parameters.leaves_of(params)
        is_finite = True
        for segment in range(every):
            square = self._local.square(segment, Snapshot(self._parameters.read(leaves, segment)))
            is_finite &= math.isfinite(square)
            background.norms.measure(segment, square if is_finite else 0.0)
        keep = sum(background.shares.in_mean(background.present).values())
        if not is_finite or background.shares.is_outlier(node.name):
            log.warning("%s: its last steps are left out of the model, because they are an outlier", node.name)
            keep = 0.0
        node.weight = background.report().weight
        node.last_work = self._local.work(keep)
        node.is_behind |= self._local.is_provisional
        return self._write(params, self._local.shrunk(keep), [])

    def references(self) -> Sequence[np.ndarray | None]:
        bases = self._local.bases
        return saved.slow_leaves(bases, self._parameters) if bases else []

    # What the operator sees

    def _status(self) -> Head:
        versions = [part.version for part in self.replica]
        ledgers = [state.ledger for parts in self.replica.segments if (state := parts[0].state) is not None]
        return {
            "tick": self._schedule.tick,
            "period": self._local.period,
            "missing_parts": sum(not part.is_current for part in self.replica),
            "digest": f"{zlib.crc32(repr(versions).encode()):08x}",
            "planned_share": self._background.shares.planned,
            "goodput": self._local.goodput.share,
            "resets": self._local.num_resets,
            "is_outlier": self._background.shares.is_outlier(self._node.name),
            "work": self._node.last_work or weighted_sum((1 / len(ledgers), ledger.work) for ledger in ledgers),
        }
