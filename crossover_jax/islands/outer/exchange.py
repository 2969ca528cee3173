"""The training loop's side of outer steps: θ follows the parts of φ that have moved, and due segments leave."""

import collections
import functools
import logging
import math
import statistics
import zlib
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

import numpy as np

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.outer import saved
from crossover_jax.islands.outer.arithmetic import arithmetic_of
from crossover_jax.islands.outer.background import Background
from crossover_jax.islands.outer.goodput import WINDOW, Goodput
from crossover_jax.islands.outer.ledger import Ledger, Receipt, weighted_sum
from crossover_jax.islands.outer.replica import Replica, State
from crossover_jax.islands.outer.rows import Outcome, Pace, Progress, Row, Write
from crossover_jax.islands.outer.saved import OuterState
from crossover_jax.islands.outer.schedule import Departure, Schedule
from crossover_jax.islands.outer.segments import SegmentedParameters
from crossover_jax.islands.outer.sender import Snapshot

log = logging.getLogger("crossover_jax.islands")
MOST_MEANS = 8  # that are kept of each part, for islands that have missed them
Writes = dict[int, dict[int, Write]]  # by segment and row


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
        self._rows: list[list[Row]] = []  # by segment, on the first host
        self._has_begun = self._has_rows = False
        self._progress = Progress()
        self._goodput = Goodput(settings.every)
        self._periods = [settings.every] * settings.every  # own steps between the last two outer steps of each segment
        self._counted_steps = collections.deque(map(float, self._periods), 3 * settings.every)  # in the last changes
        self._num_faults = self._num_resets = self._num_reported_resets = 0
        self._departures: list[Departure] = []
        self._to_read: list[int] = []

    def compilations(self) -> list[Callable[[], Any]]:
        on_devices = functools.partial(self._parameters.compile, donate=self._donate)
        on_host = [self._arithmetic.compile] if self._hosts.is_first else []
        return [on_devices, *on_host] if self._hosts.count == 1 else on_host

    # Beginning and resuming

    def check(self, outer_state: OuterState | None) -> None:
        if outer_state is not None:
            saved.check(outer_state, self._parameters)

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool, outer_state: OuterState | None) -> None:
        """φ is the saved one, or begins as the parameters. In a run that is under way, peers tell what it lacks."""
        if self._has_begun and not is_taken:
            return
        self._has_begun, self._has_rows = True, False
        for row in (row for rows in self._rows for row in rows):
            self._book(Outcome(Write(0.0, [])), row.pending(self._progress).samples)
        self._rows = []
        total = self._node.clock.total
        is_fetched = self._hosts.tell({"fetched": is_taken and total > 0})[0]["fetched"]
        if outer_state is not None and self._hosts.is_first:
            self._restore(outer_state)
        for part in self.replica:
            part.is_confirmed, part.error = not is_fetched, None
        if outer_state is not None and not is_taken:
            self._resume_rows(Progress(*outer_state.record["pending"]))
        elif leaves is not None:
            self._begin_rows(leaves, is_provisional=is_fetched)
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
        self._background.norms.peak = outer_state.record["peak"]
        self._schedule.resume(outer_state.record["due_tick"], served_tick=outer_state.record["tick"])

    def _resume_rows(self, pending: Progress) -> None:
        """θ has trained from the restored φ."""
        self._has_rows = True
        self._goodput.samples += pending.samples
        origin = self._progress.minus(pending)
        for parts in self.replica.segments if self._hosts.is_first else ():
            self._rows.append([Row(self._node.name, x.state, origin, is_provisional=False) for x in parts if x.state])

    def _begin_rows(self, leaves: Sequence[Any], *, is_provisional: bool) -> None:
        """Let each row begin from these parameters, which are also φ unless they are provisional."""
        self._has_rows = True
        node, ledger = self._node, Ledger({}, {})
        if node.clock.total and not is_provisional:
            # By this receipt, which the others' φ lacks, the parameters of all islands that resume so are merged.
            work = weighted_sum((count, {life.rpartition("@")[0]: 1.0}) for life, count in node.clock.counts.items())
            ledger = Ledger(work, {node.name: Receipt(-1, node.weight, is_refused=False)})
        for segment, parts in enumerate(self.replica.segments):
            snapshot = Snapshot(self._parameters.read(leaves, segment))
            if self._hosts.is_first:
                states = [self._background.updates.first_state(snapshot.row(part.row), ledger) for part in parts]
                self._rows.append([Row(node.name, x, self._progress, is_provisional=is_provisional) for x in states])
                for part, state in zip(parts, states, strict=True) if not is_provisional else ():
                    part.replace(state)

    def outer_state(self) -> OuterState | None:
        """The φ from which θ has trained. It is at most a delay older than the newest."""
        rows = [row for rows in self._rows for row in rows]
        record = None
        if rows and not any(row.is_provisional for row in rows):
            pending = np.mean([row.pending(self._progress) for row in rows], 0).tolist()
            record = saved.record_of([row.base for row in rows])
            record |= {"pending": pending, "peak": self._background.norms.peak, "due_tick": self._schedule.tick}
        return saved.on_all_hosts(self._bases(), record, self._parameters)

    def _bases(self) -> list[list[State]]:
        return [[row.base for row in rows] for rows in self._rows]

    async def run(self) -> None:
        if self._hosts.is_first:
            await self._background.run()

    # Each step

    def count(self, delivered: float) -> float:
        step = Progress(bool(delivered), delivered, delivered / self._background.shares.planned)
        self._progress = self._progress.minus(step, -1.0)
        self._background.norms.step_samples = delivered or self._background.norms.step_samples
        return self._goodput.count(delivered)

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        schedule = self._schedule
        self._background.called_at = self._now()
        if not self._has_rows:  # `join` has not seen the parameters
            self._begin_rows(self._parameters.leaves_of(params), is_provisional=True)
        if not self._hosts.is_first:
            return self._write(params, {}, [])
        arrived = {x for x in range(schedule.every) if schedule.may_overwrite(x, self._settings.delay)}
        self._departures = schedule.step(has_trained=bool(delivered))
        leaving = [departure.tick % schedule.every for departure in self._departures]
        writes = self._follow(sorted(arrived.union(leaving)))
        self._warn_of_gap()
        return self._write(params, writes, leaving)

    def offer(self, params: PyTree) -> None:
        leaves = self._parameters.leaves_of(params)
        snapshots = {segment: Snapshot(self._parameters.read(leaves, segment)) for segment in self._to_read}
        for tick, steps in self._departures:
            segment = tick % self._schedule.every
            snapshot, pace = snapshots[segment], self._pace()
            for number, row in enumerate(self._rows[segment]):
                snapshot.outgoing.append(row.depart(tick, functools.partial(snapshot.row, number), pace))
            self._start(self._background.send(tick, snapshot))
            if steps and tick >= self._schedule.every:
                self._periods[segment] = min(steps, round(self._progress.steps))
        self._start(self._note_publication(self._node.steps))

    async def _note_publication(self, number: int) -> None:
        self._node.note_publication(number)

    def _pace(self) -> Pace:
        settings = self._settings
        return Pace(
            progress=self._progress,
            usual_steps=statistics.median_low(self._counted_steps),
            # A slow island loses the same share of its steps as a fast one, or its site would count for less.
            overwritten_steps=settings.delay * min(1.0, statistics.median_high(self._periods) / settings.every),
            period_samples=self._goodput.period_samples,
            planned_share=self._background.shares.planned,
            gain=settings.gain,
        )

    def _follow(self, segments: Iterable[int]) -> Writes:
        """What lets the rows of these segments go on from the newest φ. If a change was refused, all of θ is reset."""
        pace, writes = self._pace(), collections.defaultdict(dict)
        num_faults, self._num_faults = self._num_faults, self._background.num_faults
        is_spoiled = self._num_faults > num_faults
        for segment in segments:
            for row, part in zip(self._rows[segment], self.replica.segments[segment], strict=True):
                state = part.state
                if state is not None and part.is_confirmed and not part.donor and not row.has_followed(state):
                    pending = row.pending(pace.progress).samples
                    outcome = row.follow(state, pace)
                    self._book(outcome, pending - row.pending(pace.progress).samples)
                    writes[segment][part.row] = outcome.write
                    is_spoiled |= outcome.is_refused
                    if outcome.counted_steps and not part.row:
                        self._counted_steps.append(outcome.counted_steps)
        return self._reset(pace) if is_spoiled else writes

    def _reset(self, pace: Pace) -> Writes:
        """θ ← φ in all rows. Otherwise its other segments would spoil the one that was overwritten."""
        self._num_resets += 1
        writes: Writes = collections.defaultdict(dict)
        for part in self.replica:
            row = self._rows[part.segment][part.row]
            pending = row.pending(pace.progress).samples
            writes[part.segment][part.row] = write = row.reset(pace)
            self._book(Outcome(write), pending)
        return writes

    def _book(self, outcome: Outcome, samples: float) -> None:
        """Account for so many samples that have left a row of θ."""
        num_rows = len(self.replica.segments) * len(self.replica.segments[0])
        held, overwritten = outcome.held / num_rows, outcome.overwritten / num_rows
        self._goodput.book(held=held, overwritten=overwritten, lost=samples / num_rows - held - overwritten)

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
        background, every = self._background, self._schedule.every
        params = self._write(params, self._follow(range(every) if self._rows else ()), [])
        leaves = self._parameters.leaves_of(params)
        is_finite = True
        for segment in range(every):
            snapshot = Snapshot(self._parameters.read(leaves, segment))
            for rows in self._rows[segment : segment + 1]:
                square = sum(row.square(snapshot.row(i), self._progress) for i, row in enumerate(rows))
                is_finite &= math.isfinite(square)
                background.norms.measure(segment, every * square if is_finite else 0.0)
        keep = sum(background.shares.in_mean(background.present).values())
        if not is_finite or background.shares.is_outlier(self._node.name):
            log.warning("%s: its last steps are left out of the model, because they are an outlier", self._node.name)
            keep = 0.0
        self._node.weight = background.report().weight
        self._node.last_work = self._last_work(keep)
        self._node.is_behind |= any(row.is_provisional for rows in self._rows for row in rows)
        writes = {
            segment: {number: row.towards_base(keep) for number, row in enumerate(rows)}
            for segment, rows in enumerate(self._rows if keep < 1 - 1e-6 else ())
        }
        return self._write(params, writes, [])

    def _last_work(self, keep: float) -> dict[str, float]:
        """What this island brings into the last mean. The momentum has yet to apply a part of the last means."""
        pace, terms = self._pace(), []
        for part in self.replica if self._rows else ():
            terms += self._rows[part.segment][part.row].work_in(keep, pace)
            means = [mean for mean in reversed(part.means) if mean.message is not None]
            terms += [(-(self._settings.momentum ** (age + 2)), mean.ledger.work) for age, mean in enumerate(means)]
        num_parts = len(list(self.replica))
        return weighted_sum((factor / num_parts, work) for factor, work in terms)

    def references(self) -> Sequence[np.ndarray | None]:
        return saved.slow_leaves(self._bases(), self._parameters) if self._rows else []

    # What the operator sees

    def _status(self) -> Head:
        versions = [part.version for part in self.replica]
        ledgers = [state.ledger for parts in self.replica.segments if (state := parts[0].state) is not None]
        return {
            "tick": self._schedule.tick,
            "period": statistics.median_low(self._periods),
            "missing_parts": sum(not part.is_current for part in self.replica),
            "digest": f"{zlib.crc32(repr(versions).encode()):08x}",
            "planned_share": self._background.shares.planned,
            "goodput": self._goodput.share,
            "resets": self._num_resets,
            "is_outlier": self._background.shares.is_outlier(self._node.name),
            "work": self._node.last_work or weighted_sum((1 / len(ledgers), ledger.work) for ledger in ledgers),
        }

    def _warn_of_gap(self) -> None:
        settings = self._settings
        goodput = self._goodput.lasting_gap(self._schedule.tick, expected=1 - settings.delay / settings.every)
        if goodput is None:
            return
        if self._num_resets > self._num_reported_resets:
            cause = "its changes are refused as outliers. Check its data and its learning rate"
        elif self.replica.lacking:
            cause = "it is still fetching φ. Its steps count once that has arrived, sooner on a faster link"
        else:
            cause = "its changes come too late, or it was cut off from other islands. Check its links in the status"
        self._num_reported_resets = self._num_resets
        sentence = "%s: the model holds %.0f %% of its steps of the last %d periods: %s."
        log.warning(sentence, self._node.name, 100 * goodput, WINDOW, cause)
