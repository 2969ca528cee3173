"""DiLoCo in the training loop's thread: it applies the outer steps that have arrived, and sends due segments.

After each step, `Island` calls `count`, `receive` and `offer`. `LocalModel` plans the updates, `Store` runs them on the
devices, and `Background` talks to the peers. φ is the global parameters, and θ the island's local ones. A part's base
is the version of φ that it has trained from. A newcomer trains provisionally, without bases, until it has fetched φ.
The package's docstring defines the other terms.
"""

import functools
import json
import logging
import math
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
import optax

from crossover_jax._base.leaves import PyTree, contains_node
from crossover_jax.islands.lifecycle.ending import parse_work
from crossover_jax.islands.lifecycle.spreading import References
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.outer import saved
from crossover_jax.islands.outer.arrivals import Arrivals
from crossover_jax.islands.outer.averaging import cached_averaging
from crossover_jax.islands.outer.background import Background
from crossover_jax.islands.outer.copies import Copy
from crossover_jax.islands.outer.ledger import Receipt, weighted_sum
from crossover_jax.islands.outer.local import LocalModel, SegmentUpdates
from crossover_jax.islands.outer.replica import Part, Replica, State, initial_state
from crossover_jax.islands.outer.rows import Progress
from crossover_jax.islands.outer.saved import OuterState
from crossover_jax.islands.outer.schedule import Departure, Schedule
from crossover_jax.islands.outer.segments import SegmentedParameters
from crossover_jax.islands.outer.sender import Snapshot
from crossover_jax.islands.outer.sizes import compute_sizes
from crossover_jax.islands.outer.store import Plan, Store
from crossover_jax.islands.protocol.clock import by_island
from crossover_jax.islands.protocol.heads import is_count
from crossover_jax.migrations.islands import migrate_outer_record

log = logging.getLogger("crossover_jax.islands")
# Optimizers with these states update only in some steps. An outer step that overwrote the latest local steps would
# always discard those updates in the same segments.
ACCUMULATING_STATES = optax.MultiStepsState, optax.ApplyEvery, optax.ConditionallyMaskState


class OuterSteps:
    """The `Exchange` that implements DiLoCo. Only the island's first host makes decisions and talks to the peers.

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
        self._store = Store(parameters)
        segmentation, arithmetic = parameters.segmentation, self._store.arithmetic
        self._averaging = cached_averaging(segmentation, arithmetic.has_error)
        self._sizes = sizes = compute_sizes(segmentation, arithmetic, self._hosts.count)
        self.replica = Replica(settings, segmentation.num_parts, sizes.num_means, sizes.backlog_bytes)
        self._schedule = Schedule(settings.every)
        self._background = Background(
            node,
            self._schedule,
            self.replica,
            self._averaging,
            self._sizes,
            start,
            now,
            self._store.upload,
            pause=pause,
            timeout=timeout,
            is_first_host=self._hosts.is_first,
            refuse_outliers=settings.refuse_outliers,
        )
        node.handlers.add_to_status(self._status)
        self._local = LocalModel(node.name, settings, self.replica, self._background.shares)  # used on the first host
        self._arrivals = Arrivals({}, {})
        self._has_begun = self._has_bases = self._has_compiled = False
        self._num_faults = 0  # the non-finite pseudo-gradients for which θ has already been reset
        self._departures: list[Departure] = []  # the segments that the next `offer` sends; first host only
        self._leaving: list[int] = []  # the indices of those segments, on all hosts

    def compilations(self) -> list[Callable[[], Any]]:
        """Return functions that compile DiLoCo's programs for the devices and the host."""
        on_devices = [self._store.compilation(donate=self._donate)] if self._hosts.count == 1 else []
        # Only the first host averages, but all compile that program. Otherwise the others would wait for the first in a
        # collective, which times out on CPUs.
        return [*on_devices, self._averaging.compile]

    # Beginning and resuming

    def prepare(self, state: PyTree, outer_state: OuterState | None) -> None:
        """Validate a saved outer state, and detect whether the optimizer accumulates gradients."""
        self._local.keeps_all_steps = contains_node(state, lambda node: isinstance(node, ACCUMULATING_STATES))
        if outer_state is not None:
            saved.check(outer_state, self._parameters)

    def discard(self, donor: Head) -> None:
        """Forget the global parameters, which belong to the replaced state, and note how far the donor's are."""
        samples = donor.get("samples")
        lacked = initial_state(samples if is_count(samples) else 0.0, parse_work(donor))
        for part in self.replica:
            part.discard(lacked)

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool, outer_state: OuterState | None) -> None:
        """Initialize the global parameters after a join: from a checkpoint, from `leaves`, or later from peers."""
        if self._has_begun and not is_taken:
            return
        self._has_begun, self._has_bases = True, False
        if outer_state is not None:
            self._restore_statistics(migrate_outer_record(outer_state.record))
        if outer_state is not None and not is_taken:
            self._background.updates.record_magnitude(self._store.restore(*map(jax.tree.leaves, outer_state[:2])))
            states = saved.states_from_record(outer_state.record, self._store.checksums())
            self._init_versions(states, Progress(*outer_state.record["pending"]))
            return
        total = self._node.clock.total
        is_fetched = self._hosts.broadcast({"fetched": is_taken and total > 0})[0]["fetched"]
        if not is_fetched:
            lacked = self._state_of_counts()
            if total:  # the receipt marks a history of its own, which is merged with others as after a partition
                receipts = {self._node.name: Receipt(-1, self._node.training.weight, is_refused=False)}
                lacked = lacked._replace(ledger=lacked.ledger._replace(receipts=receipts))
            for part in self.replica:
                part.lacked = lacked
        if leaves is not None:
            (self._begin_provisionally if is_fetched else self._init_from_parameters)(list(leaves))
        if total and not is_taken and self._hosts.is_first:
            log.warning(
                "%s resumes without an `outer_state`, so φ begins anew from the islands' parameters, and its momentum "
                "at zero. Save `island.outer_state()` with each checkpoint, and pass it to `join`.",
                self._node.name,
            )

    def _state_of_counts(self) -> State:
        """Return a part's state with the samples that outer steps would have averaged for this island's counts."""
        work = weighted_sum([(self._local.kept, by_island(self._node.held.counts))])
        return initial_state(sum(work.values(), 0.0), work)

    def _restore_statistics(self, record: Mapping[str, Any]) -> None:
        """Restore peers' weights, norms and schedule from a checkpoint. They also suit a peer's state."""
        background = self._background
        background.shares.restore(record["peers"])
        background.norms.restore(record["norms"])
        background.norms.usual = record["usual_norm"]
        self._schedule.resume(record["due_tick"], served_tick=record["tick"])

    def _init_from_parameters(self, leaves: list[Any]) -> None:
        """Initialize the global parameters as a copy of these local ones, with the samples that they hold."""
        stamp, ledger, *_ = self.replica.segments[0][0].lacked
        self._background.updates.record_magnitude(self._store.begin(leaves))
        states = [[State(stamp._replace(digest=x), ledger) for x in checksums] for checksums in self._store.checksums()]
        self._init_versions(states, Progress())

    def _init_versions(self, segments: Sequence[Sequence[State]], pending: Progress) -> None:
        """Record the version of each part that the devices hold, and the local steps that these lack."""
        bases = [
            [part.begin(state.stamp, state.ledger) for part, state in zip(parts, states, strict=True)]
            for parts, states in zip(self.replica.segments, segments, strict=True)
        ]
        self._begin_bookkeeping(bases, pending, is_provisional=False)

    def _begin_provisionally(self, leaves: list[Any]) -> None:
        """Let training start from these parameters while the global ones are still being fetched."""
        self._background.updates.record_magnitude(self._store.begin_provisionally(leaves))
        bases = [[part.lacked for part in parts] for parts in self.replica.segments]
        self._begin_bookkeeping(bases, Progress(), is_provisional=True)

    def _begin_bookkeeping(self, bases: Sequence[Sequence[State]], pending: Progress, *, is_provisional: bool) -> None:
        """Begin to track the local steps and the peers' samples that are added to these global states."""
        self._has_bases = True
        self._local.begin(bases, pending, is_provisional=is_provisional)
        self._arrivals = Arrivals(self._node.held.counts, self._local.averaged)

    def outer_state(self) -> OuterState | None:
        """Return the devices' global parameters and momentum for a checkpoint; None until all are fetched."""
        local, store, hosts = self._local, self._store, self._hosts
        if not hosts.broadcast({"has": self._has_bases and not local.provisional})[0]["has"]:
            return None
        record = saved.states_to_record([state for states in local.bases for state in states], store.checksums())
        record |= {
            "pending": local.pending,
            "norms": self._background.norms.record(),
            "usual_norm": self._background.norms.usual,
            "due_tick": self._schedule.tick,
            "peers": self._background.shares.record(),
        }
        text = json.dumps(record).encode() if hosts.is_first else b""
        record = json.loads(hosts.broadcast({"body": len(text)}, text)[1].tobytes())

        def read_tree(field: str) -> PyTree:
            leaves = store.leaves(field)
            return self._parameters.tree_of(jax.device_get(leaves) if hosts.count == 1 else leaves)

        return OuterState(read_tree("slow"), read_tree("momentum"), record)

    async def run(self) -> None:
        """Run the network side of the outer steps, on the first host only."""
        if self._hosts.is_first:
            await self._background.run()

    # Each step

    def count(self, delivered: float) -> float:
        """Count a step of `delivered` samples, and return what it adds to the run's sample count."""
        return self._local.count(delivered)

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        """Advance the schedule, and return the parameters with the completed outer steps applied."""
        schedule = self._schedule
        self._background.called_at = self._now()
        if not self._has_bases:  # `join` has not seen the parameters
            self._begin_provisionally(self._parameters.float_leaves(params))
        if not self._hosts.is_first:
            return self._apply_updates(params, {})
        arrived = {x for x in range(schedule.every) if schedule.may_overwrite(x, self._settings.delay)}
        self._departures = schedule.step(has_trained=bool(delivered))
        leaving = [departure.tick % schedule.every for departure in self._departures]
        updates = self._plan_updates(sorted(arrived.union(leaving)))
        self._local.warn_of_low_goodput(schedule.tick)
        return self._apply_updates(params, updates, leaving)

    def offer(self, params: PyTree) -> None:
        """Encode the pseudo-gradients of the segments that are due, and send them in the background."""
        leaves = self._parameters.float_leaves(params)
        if not self._hosts.is_first:  # it launches the same programs as the first host, and sends nothing
            for segment in self._leaving:
                self._store.encode(leaves, segment, {})
        for departure in self._departures:
            outgoing = self._local.depart(departure)
            scales = {row: change.scale for row, change in enumerate(outgoing) if change is not None}
            encoded = self._store.encode(leaves, departure.tick % self._schedule.every, scales)
            self._start(self._background.send(departure.tick, Snapshot(encoded, outgoing)))
        self._start(self._note_publication(self._node.training.steps))

    async def _note_publication(self, number: int) -> None:
        """Record the time of a training step, in the network thread."""
        self._node.stats.note_publication(number, self._now())

    def _plan_updates(self, segments: Iterable[int]) -> SegmentUpdates:
        """Decide, on the first host, how these segments catch up with the newest global parameters."""
        if not self._hosts.is_first:
            return {}
        known, self._num_faults = self._num_faults, self._background.num_faults
        node, local = self._node, self._local
        updates = local.follow(list(segments), is_spoiled=self._num_faults > known)
        node.held.merge(self._arrivals.count(node.clock.counts, local.averaged, period=local.goodput.period_samples))
        return updates

    def _apply_updates(self, params: PyTree, updates: SegmentUpdates, leaving: Sequence[int] = ()) -> PyTree:
        """Apply the first host's updates on all hosts, and copy the parts that peers have requested.

        It also tells all hosts which segments are sent next.
        """
        store, local = self._store, self._local
        leaves = self._parameters.float_leaves(params)
        store.enter(leaves)
        if not self._has_compiled:  # compile now: the shardings are final, and a later stall would delay outer steps
            self._has_compiled = True
            store.compilation(donate=self._donate)()
        requested = {
            part: local.state_on_devices(part) for part in self._background.copies.wanted[: self._sizes.parts_per_step]
        }
        decision, _ = self._hosts.broadcast(
            {
                "plans": [store.plan(segment, its_updates) for segment, its_updates in updates.items()],
                "stripes": sorted({(x.segment, store.stripe_of(x.row)) for x, base in requested.items() if base}),
                "leaving": leaving,
                "sent": local.sent,
                "provisional": local.provisional,
            }
        )
        self._leaving = decision["leaving"]
        for plan in (Plan(*plan) for plan in decision["plans"]):
            upload = self._background.uploads.pop(plan.segment, None)
            leaves = store.update(leaves, plan, updates.get(plan.segment, {}), upload, donate=self._donate)
        store.release(sent=decision["sent"], origins=decision["provisional"])
        stripes = {(segment, stripe): store.copy(segment, stripe) for segment, stripe in decision["stripes"]}
        copies: dict[Part, Copy | None] = dict.fromkeys(requested)
        for part, base in requested.items():
            if base is not None:
                copies[part] = Copy(base, functools.partial(stripes[part.segment, store.stripe_of(part.row)], part.row))
        parts = [self.replica.segments[segment][row] for segment, rows in updates.items() for row in rows]
        self._start(self._acknowledge_updates({part: local.state_on_devices(part) for part in parts}, copies))
        return self._parameters.with_leaves(params, leaves) if decision["plans"] else params

    async def _acknowledge_updates(
        self, bases: Mapping[Part, State | None], copies: Mapping[Part, Copy | None]
    ) -> None:
        """Tell the network thread which outer steps the devices have applied, and pass it the copies for peers."""
        for part, base in bases.items():
            if base is not None:
                part.note_applied(base.serial)
        self._background.copies.deliver(copies, self._now())

    # The end

    async def settle(self, within: float) -> None:
        """Finish the outer steps in flight, and wait up to `within` seconds for peers that train on."""
        if self._hosts.is_first:
            await self._background.settle(within)

    def catch_up(self, params: PyTree) -> PyTree:
        """Apply the completed outer steps to the parameters, without sending anything new."""
        if not self._has_bases:  # neither `join` nor `exchange` has seen the parameters
            self._begin_provisionally(self._parameters.float_leaves(params))
        under_way = self._schedule.under_way
        return self._apply_updates(
            params, self._plan_updates(x for x in range(self._schedule.every) if x not in under_way)
        )

    def last(self, params: PyTree) -> PyTree:
        """Return this island's input to the final average: the global parameters plus its last local progress.

        That progress is dropped if it is an outlier. Otherwise it is scaled by the total share of the sites that are
        present, as if the absent ones had sent zeros.
        """
        node, background, every = self._node, self._background, self._schedule.every
        params = self._apply_updates(params, self._plan_updates(range(every)))
        leaves = self._parameters.float_leaves(params)
        is_finite = True
        for segment in range(every):
            squared_norm = self._local.squared_norm(segment, self._store.encode(leaves, segment, {})())
            self._store.release(sent=(), origins=range(every))
            is_finite &= math.isfinite(squared_norm)
            background.norms.measure(segment, squared_norm if is_finite else 0.0)
        keep = sum(background.shares.in_mean(background.present).values())
        if self._hosts.is_first and (not is_finite or background.shares.is_outlier(node.name)):
            log.warning("%s: its last steps are left out of the model, because they are an outlier", node.name)
            keep = 0.0
        node.training.weigh(background.report().weight, node.training.gradient_scale)
        node.final.note_work(self._local.work(keep))
        if self._local.provisional:
            node.life.fall_behind()
        return self._apply_updates(params, self._local.plan_shrinking(keep))

    def references(self) -> References:
        """Return the global parameters, against which the final average sends deltas.

        The deltas are quantized at least as finely as the run's pseudo-gradients.
        """
        slow = self._hosts.copy_to_host(self._store.leaves("slow"), is_for_all=False)
        return References([*slow], np.int8 if self._store.arithmetic.is_coarse else np.int16)

    # What the operator sees

    def _status(self) -> Head:
        """Return DiLoCo's fields of the island's status."""
        ledgers = [(parts[0].state or parts[0].lacked).ledger for parts in self.replica.segments]
        return {
            "tick": self._schedule.tick,
            "period": self._local.period,
            "missing_parts": sum(not part.is_current for part in self.replica),
            "digest": f"{self.replica.digest:08x}",
            "planned_share": self._background.shares.planned,
            "goodput": self._local.goodput.share if self._hosts.is_first else None,  # only it learns what φ holds
            "resets": self._local.num_resets,
            "is_outlier": self._background.shares.is_outlier(self._node.name),
            "samples": min((part.state or part.lacked).stamp.work for part in self.replica),
            "work": self._node.final.work or weighted_sum((1 / len(ledgers), ledger.work) for ledger in ledgers),
        }
