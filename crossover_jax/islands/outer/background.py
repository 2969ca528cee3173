"""The network thread's side of DiLoCo, which goes on while the training loop compiles, evaluates or has finished.

`send` runs the outer step of one segment, `run` does the periodic tasks, and `settle` ends the run. To greet a peer is
to swap statuses with it. The package's docstring defines φ, segment, part and tick.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

from crossover_jax.islands.membership.handlers import Answer
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer.averaging import Averaging
from crossover_jax.islands.outer.copies import Copies
from crossover_jax.islands.outer.messages import OuterStatus, parse_outer_status
from crossover_jax.islands.outer.norms import Norms, Report
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.repairs import Repairs
from crossover_jax.islands.outer.replica import Mean, Part, Replica
from crossover_jax.islands.outer.rounds import Rounds
from crossover_jax.islands.outer.schedule import Schedule
from crossover_jax.islands.outer.sender import Sender, Snapshot
from crossover_jax.islands.outer.shares import Participant, Shares
from crossover_jax.islands.outer.sizes import Sizes
from crossover_jax.islands.outer.store import Upload
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.protocol.heads import is_island, is_label

HOLD_STEPS = 2  # how long a due segment waits for the training loop, in typical step times
MAX_SILENT_POLLS = 5  # a peer counts as dead after this number of polling intervals; a live one calls in each


class Background:
    """Builds `Sender`, `Rounds` and `Repairs`, registers their request handlers with a node, and runs their tasks.

    `spawn` starts a task whose error is raised in the training loop. The network thread owns this object, except for
    `called_at`. Only the island's first host reports outer steps to peers.
    """

    def __init__(
        self,
        node: Node,
        schedule: Schedule,
        replica: Replica,
        averaging: Averaging,
        sizes: Sizes,
        spawn: Callable[[Coroutine], Any],
        now: Callable[[], float],
        upload: Callable[[dict[int, Mean]], Upload],
        *,
        pause: float,
        timeout: float,
        is_first_host: bool,
        refuse_outliers: bool,
    ):
        self.called_at = -float("inf")  # when the training loop last called
        self.norms = Norms(schedule.every, refuse_outliers=refuse_outliers)
        self.shares = Shares(node.name, lambda: Participant(node.label, *self.report()), now, node.patience)
        self.updates = Updates(node, replica, averaging, self.shares)
        self.copies = Copies()
        self.uploads: dict[int, Upload] = {}  # means that are already on the devices, by segment; the loop pops them
        self._upload = upload
        self._node = node
        self._schedule = schedule
        self._replica = replica
        self._spawn = spawn
        self._pause = pause
        self._peers = Peers(node, pause)
        peers, updates, keep_alive = self._peers, self.updates, min(1.0, timeout / 2)
        self._rounds = Rounds(
            node, peers, self.shares, replica, averaging, updates, remind=self._remind, keep_alive=keep_alive
        )
        self._sender = Sender(node, peers, self.shares, self.norms, replica, updates, self._rounds, sizes.message_bytes)
        self._repairs = Repairs(
            node,
            peers,
            replica,
            updates,
            self.copies,
            sizes,
            announce=self._greet_all,
            pause=pause,
            keep_alive=keep_alive,
        )
        self._greeting: dict[str, bool] = {}  # by peer being greeted: whether another greeting must follow
        self._reminders: dict[str, dict[Part, None]] = {}  # by peer: an ordered set of the parts to compare
        self._settling_since = 0.0
        self._has_ticked = asyncio.Event()
        node.handlers.add_answer("outer", self._guard_handler(self._rounds.answer))
        node.handlers.add_answer("repair", self._guard_handler(self._repairs.answer))
        node.handlers.add_answer("greet", self._answer_greeting)
        node.handlers.add_listener(self._on_header)
        if is_first_host:
            node.handlers.add_to_hello(self._hello)

    @property
    def _takes_part(self) -> bool:
        """Whether this island takes part in outer steps: it is neither joining nor stale."""
        return not self._node.life.is_joining and not self._node.lineage.overtaken_by

    @property
    def present(self) -> list[str]:
        """The islands that take part and can be reached, this one included. Any thread may ask."""
        return [self._node.name, *self._peers.present]

    @property
    def num_faults(self) -> int:
        """The number of own pseudo-gradients that were not finite."""
        return self._sender.num_faults

    async def run(self) -> None:
        """Greet absent peers, fetch outdated parts, and take outer steps for a busy training loop, forever."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._stand_in())
            while True:
                for peer in self._node.living():
                    if peer not in self.present or self._node.life.is_closed:
                        self._greet(peer)
                self._start_repairs()
                await asyncio.sleep(self._pause)

    async def settle(self, within: float) -> None:
        """Keep taking outer steps for up to `within` seconds while peers still train.

        Otherwise this island would bring an outdated φ into the final average, and undo their work.
        """
        self._settling_since = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within):
                self._greet_all()
                while self._takes_part and (
                    self._schedule.under_way or self._outdated_segments() or self._needy_peers()
                ):
                    if not self._schedule.under_way and not self._schedule.is_due:
                        await self._make_up_for_missed_ticks()
                    await asyncio.sleep(self._pause / 10)

    async def _make_up_for_missed_ticks(self) -> None:
        """Catch up on outer steps that were missed at the run's end. Earlier, a segment's next turn does that."""
        for part in filter(self._rounds.is_gathering, self._replica):
            self._rounds.serve(part, self._schedule.tick)
        if not self._outdated_segments():
            for peer in self._differing_peers():
                await self._repairs.compare(peer, list(self._replica))
        self._start_repairs()

    def _outdated_segments(self) -> list[int]:
        """Return the segments of which a peer has a better state."""
        return sorted({part.segment for part in self._replica if part.donor})

    def _needy_peers(self) -> list[str]:
        """Return the peers that still train, or may need to fetch global parameters from this island."""
        needy = [peer for peer, news in self._peers.present.items() if news.last_digest is None or news.lacking]
        return self._filter_alive(needy) + self._differing_peers()

    def _differing_peers(self) -> list[str]:
        """Return the peers that have finished with other global parameters than this island's."""
        digests = {peer: x.last_digest for peer, x in self._peers.present.items() if x.last_digest is not None}
        return self._filter_alive([peer for peer, digest in digests.items() if digest != self._replica.digest])

    def _filter_alive(self, peers: list[str]) -> list[str]:
        """Select the peers that have been heard recently, while this island finishes.

        A peer is also silent during a long step. So silence counts only from the start of `settle`, since when this
        island has greeted it regularly.
        """
        seconds = asyncio.get_running_loop().time() - self._settling_since
        return [peer for peer in peers if min(self.shares.silence(peer), seconds) < MAX_SILENT_POLLS * self._pause]

    async def send(self, tick: int, snapshot: Snapshot | None) -> None:
        """Take part in the outer step of the segment that is due."""
        try:
            await self._sender.send(tick, snapshot)
            if snapshot is not None:  # without a snapshot the training loop is busy, and uploads would pile up
                await self._upload_ahead(tick % self._schedule.every)
        finally:
            self._schedule.arrive(tick % self._schedule.every)
        self._start_repairs()

    async def _upload_ahead(self, segment: int) -> None:
        """Put a segment's next mean pseudo-gradients on the devices, before the training loop needs them."""
        firsts = {x.row: x.state.backlog[0] for x in self._replica.segments[segment] if x.state and x.state.backlog}
        if means := {row: x for row, x in firsts.items() if isinstance(x, Mean) and x.message is not None}:
            self.uploads[segment] = await self._node.blocking(self._upload, means)

    def _start_repairs(self) -> None:
        """Start a download from each peer that has newer parts of the global parameters."""
        for donor in self._repairs.new_donors():
            self._spawn(self._fetch(donor))

    async def _fetch(self, donor: str) -> None:
        """Download outdated parts from a peer, and then start the next downloads."""
        await self._repairs.fetch(donor)
        self._start_repairs()

    def _remind(self, peer: str, part: Part) -> None:
        """Schedule a comparison of a part's version with a peer whose pseudo-gradient has not come."""
        if peer not in self._reminders:
            self._spawn(self._compare(peer))
        self._reminders.setdefault(peer, {})[part] = None

    async def _compare(self, peer: str) -> None:
        """Compare versions with a silent peer, and stop waiting for pseudo-gradients that it will not send.

        Only one comparison per peer runs at a time, because a peer that only dials out provides just one connection
        each time it calls.
        """
        await asyncio.sleep(self._pause / 100)  # let the segment's other parts join the same request
        while parts := [part for part in self._reminders[peer] if self._rounds.is_gathering(part)]:
            self._reminders[peer] = {}
            served_ticks = await self._repairs.compare(peer, parts)
            for part, served_tick in served_ticks.items():
                self._rounds.excuse(peer, part, served_tick)
            if not served_ticks:
                self._peers.give_up(peer)
            self._peers.notify()
        del self._reminders[peer]

    async def _stand_in(self) -> None:
        """Join outer steps without a pseudo-gradient while the training loop is busy, so that no peer waits for it."""
        while True:
            await self._has_ticked.wait()
            seconds = self.called_at + HOLD_STEPS * self._node.stats.interval - asyncio.get_running_loop().time()
            if seconds > 1e-3:
                await asyncio.sleep(seconds)
                continue
            self._has_ticked.clear()
            if self._takes_part:
                for departure in self._schedule.departures():
                    self._spawn(self.send(departure.tick, None))

    # Who takes part

    def _hello(self) -> Head:
        """Return this island's DiLoCo status for outgoing headers; nothing while it does not take part."""
        if not self._takes_part:
            return {}
        tick, peak, num_peers = self._schedule.tick, self.norms.peak, len(self._peers.present)
        is_closed = self._node.life.is_closed
        lacking = self._outdated_segments() if is_closed else self._replica.lacking
        fetching = self._repairs.fetching
        digest = self._replica.digest if is_closed and not self._schedule.under_way else None
        return {"outer": OuterStatus(tick, self.report(), peak, lacking, fetching, num_peers, digest)}

    def report(self) -> Report:
        """Return this island's averaging weight and pseudo-gradient norm, by which peers detect outliers."""
        training = self._node.training  # its weight is read first, because `weigh` writes that last
        return self.norms.report(training.weight, training.gradient_scale, has_peers=len(self.present) > 1)

    def _is_partner(self, head: Head) -> bool:
        """Return whether a message's sender has our model and settings, and a state that may be averaged with ours."""
        node = self._node
        return (
            is_island(head["from"])
            and head.get("fingerprint") == node.layout.fingerprint
            and node.lineage.is_related(head)
        )

    def _on_header(self, head: Head) -> None:
        """Record a peer's DiLoCo status from its header, or drop the peer if it does not take part."""
        peer, news = head["from"], parse_outer_status(head)
        if news is None or not self._is_partner(head) or peer == self._node.name:
            self._peers.give_up(peer)
            return
        label = head["label"] if is_label(head.get("label")) else ""
        self.shares.hear(peer, Participant(label, *news.report))
        self.norms.peak = max(self.norms.peak, news.peak)
        self._peers.hear(peer, news)
        self._schedule.hear(news.tick)
        if self._schedule.is_due:
            self._has_ticked.set()

    def _guard_handler(self, answer: Answer) -> Answer:
        """Wrap a request handler so that it refuses while either island is joining or stale."""

        async def guarded(conversation: Conversation, head: Head) -> None:
            if self._takes_part and self._is_partner(head):
                await answer(conversation, head)
                return
            await conversation.send(self._node.hello() | {"refused": "one of us is joining, or has a stale state"})
            raise LinkError("the changes that follow are not read")

        return guarded

    def _greet_all(self) -> None:
        """Schedule a swap of DiLoCo statuses with every reachable peer."""
        for peer in self._node.living():
            self._greet(peer)

    def _greet(self, peer: str) -> None:
        """Schedule a swap of DiLoCo statuses with a peer, one at a time."""
        if self._takes_part:
            if peer not in self._greeting:
                self._spawn(self._swap_status(peer))
            self._greeting[peer] = True

    async def _swap_status(self, peer: str) -> None:
        """Swap DiLoCo statuses with a peer, and again if another swap was asked for meanwhile."""
        try:
            while self._greeting[peer]:
                self._greeting[peer] = False
                async with self._node.ask(peer, "greet"):
                    pass  # `_on_header` has read the answer
        except LinkError as error:
            self._peers.give_up(peer)
            self._node.record_failure(peer, error)
        finally:
            del self._greeting[peer]

    async def _answer_greeting(self, conversation: Conversation, head: Head) -> None:
        """Answer a peer with this island's DiLoCo status."""
        del head
        await conversation.send(self._node.hello())
