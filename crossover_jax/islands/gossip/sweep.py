"""The gossip of a large model: peers agree on the next few segments, both pack only those, and then exchange them.

A segment is a slice of the parameters that is sent in one message. To pack it is to encode it on the devices.
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import math
from collections.abc import Mapping

import numpy as np

from crossover_jax.islands.gossip.node import GossipNode
from crossover_jax.islands.gossip.peers import asks
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation

IN_FLIGHT = 4  # exchanges that an island asks for at once
IN_FLIGHT_PER_PEER = 2  # the limit per peer: one exchange sends while the other waits for an answer
MOST_IN_FLIGHT = 32  # the hard limit, including the extra exchanges that hide the latency of long links
IDLE_ROUND_TRIPS = 3  # round trips in which an exchange sends no data: two, and one to spare
MIN_WINDOW = 2  # segments in the window, however slow the link


@dataclasses.dataclass
class _Appointment:
    """An agreement with a peer that both pack a segment and then exchange it."""

    peer: str
    made_at: float
    not_before: float = 0.0
    is_under_way: bool = False


class Sweep:
    """Schedules which segments of a large model are packed, and with whom they are exchanged.

    An island proposes the segments that have waited longest, and a peer accepts some of them. Each accepted segment is
    an *appointment*: both pack it at their next step, and the proposer asks for the exchange.

    The *window* limits the number of appointments to what the links carry in two steps and a few round trips, and to
    `buffer` bytes. So the cost of a step depends on the bandwidth, not on the model's size. Appointments only save
    work: the ledger keeps exchanges correct even if one is lost.
    """

    def __init__(self, node: GossipNode, buffer: int, rng: np.random.Generator):
        self.wanted: frozenset[int] = frozenset()  # the segments to pack; immutable, since the training loop reads it
        self._node = node
        self._rng = rng
        count = len(node.layout.segments)
        self._size = sum(map(node.layout.size, range(count))) / count  # the mean bytes of a segment
        self._max_window = max(int(buffer / self._size), 2 * MIN_WINDOW)  # the largest window
        self._queue = dict.fromkeys(range(count))  # the segment that has waited longest comes first
        self._asked: dict[int, _Appointment] = {}  # by segment: appointments that this island has proposed
        self._promised: dict[int, _Appointment] = {}  # by segment: appointments that it has accepted
        self._proposing: dict[str, tuple[int, list[int]]] = {}  # by peer: the number wanted, and the candidate segments
        self._changed = asyncio.Event()
        node.handlers.add_answer("prepare", self._answer)
        node.register_scheduler(
            on_exchanged=self._on_exchanged,
            on_published=self._update_wanted,
            is_offered_again=lambda: self._window() >= count,
        )

    async def run(self) -> None:
        """Propose segments to the peers and exchange those that they accept, forever."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_exchanging(group))
            while True:
                self._expire()
                for (
                    peer,
                    count,
                ) in self._allocate_proposals().items():  # each in a task, so that one that hangs delays no other
                    taken = {
                        *self._asked,
                        *self._promised,
                        *(k for _, proposed in self._proposing.values() for k in proposed),
                    }
                    free = (segment for segment in self._queue if segment not in taken)
                    self._proposing[peer] = count, list(itertools.islice(free, 2 * count + 1))
                    group.create_task(self._propose(peer))
                await self._wait()

    def _window(self) -> int:
        """Return how many segments may be scheduled at once, by the links' throughput and the buffer."""
        links = self._node.links
        in_flight = sum(map(links.bytes_in_flight, links.peers))
        carried = 2 * links.meter.rate * self._node.stats.interval + 2 * IDLE_ROUND_TRIPS * in_flight
        return min(MIN_WINDOW + math.ceil(carried / self._size), self._max_window)

    def _update_wanted(self) -> None:
        """Update the set of segments that the training loop should pack, and wake the waiting tasks."""
        self.wanted = frozenset([*self._asked, *self._promised])
        # If the window covers the model, pack all segments: each is due again before a proposal could be answered.
        if self.wanted and self._window() >= len(self._queue):
            self.wanted = frozenset(self._queue)
        self._changed.set()
        self._changed = asyncio.Event()

    def _retry_delay(self) -> float:
        """Draw the seconds until the next attempt: about a tenth of a step."""
        return min(0.1 * self._node.stats.interval, 1.0) * self._rng.uniform(0.5, 1.5)

    async def _wait(self) -> None:
        """Sleep until the schedule changes, or the next attempt is due."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._retry_delay()):
                await self._changed.wait()

    def _on_exchanged(self, segment: int, peer: str) -> None:
        """Move an exchanged segment to the back of the queue, and remove it from the schedule."""
        self._queue[segment] = self._queue.pop(segment)
        for appointments in (self._asked, self._promised):
            if segment in appointments and appointments[segment].peer == peer:
                del appointments[segment]
        self._update_wanted()

    def _expire(self) -> None:
        """Cancel the scheduled exchanges with peers that are gone, and those that are long overdue."""
        node = self._node
        oldest = asyncio.get_running_loop().time() - node.longest_pause
        away = node.links.members.keys() - node.living()
        for appointments in (self._asked, self._promised):
            for segment, appointment in list(appointments.items()):
                if (appointment.peer in away or appointment.made_at < oldest) and not appointment.is_under_way:
                    del appointments[segment]
                    self._update_wanted()

    def _count_scheduled_by_peer(self) -> collections.Counter[str]:
        return collections.Counter(each.peer for each in (self._promised | self._asked).values())

    # Asking

    def _allocate_proposals(self) -> Mapping[str, int]:
        """Return how many more segments to propose to each peer. Those with the fewest scheduled come first.

        So a slow peer holds up only its own segments.
        """
        node = self._node
        peers = [str(peer) for peer in self._rng.permutation(node.living()) if peer not in self._proposing]
        if not peers or not node.is_current():
            return {}
        # A peer with overdue appointments gets a proposal even if it is empty. Its reply shows which are still valid.
        overdue = asyncio.get_running_loop().time() - 4 * node.stats.interval
        shares = {each.peer: 0 for each in self._asked.values() if each.made_at < overdue and each.peer in peers}
        scheduled = self._count_scheduled_by_peer()
        pending = sum(count for count, _ in self._proposing.values())
        for _ in range(min(self._window(), len(self._queue)) - scheduled.total() - pending):
            peer = min(peers, key=scheduled.__getitem__)
            scheduled[peer] += 1
            shares[peer] = shares.get(peer, 0) + 1
        return shares

    async def _propose(self, peer: str) -> None:
        """Propose segments to a peer, and schedule those that it accepts."""
        count, proposed = self._proposing[peer]
        kept = [segment for segment, appointment in self._asked.items() if appointment.peer == peer]
        prepared = []
        try:
            async with self._node.ask(peer, "prepare", segments=proposed, count=count, kept=kept) as (_, head):
                prepared = head["prepared"] if isinstance(head.get("prepared"), list) else []
        except LinkError as error:
            self._node.record_failure(peer, error)
        for segment in kept:
            if segment not in prepared:
                self._asked.pop(segment, None)
        accepted = [segment for segment in proposed if segment in prepared][:count]
        for segment in accepted:
            self._asked[segment] = _Appointment(peer, asyncio.get_running_loop().time())
        self._update_wanted()
        if len(accepted) < max(count, 1):
            self._proposing[peer] = 0, []
            await asyncio.sleep(self._retry_delay())
        del self._proposing[peer]

    async def _keep_exchanging(self, group: asyncio.TaskGroup) -> None:
        """Start each scheduled exchange as soon as it is ready, forever."""
        while True:
            segment = self._next_ready_segment(asyncio.get_running_loop().time())
            if segment is None:
                await self._wait()
            else:
                self._asked[segment].is_under_way = True
                group.create_task(self._exchange(segment, self._asked[segment]))

    async def _exchange(self, segment: int, appointment: _Appointment) -> None:
        """Try a scheduled exchange. If it fails, postpone it and the later ones with that peer."""
        took_place = await self._node.exchange(segment, appointment.peer)
        appointment.is_under_way = False
        if not took_place:  # assume that the peer has not packed this segment yet, nor any later one
            retry_at = asyncio.get_running_loop().time() + self._retry_delay()
            for other in self._asked.values():
                if other.peer == appointment.peer and other.made_at >= appointment.made_at:
                    other.not_before = retry_at
        self._update_wanted()

    def _next_ready_segment(self, now: float) -> int | None:
        """Return a scheduled segment that is packed and whose link has room, or None."""
        under_way = collections.Counter(each.peer for each in self._asked.values() if each.is_under_way)
        living = self._node.living()
        extra_slots = {
            peer: round(IDLE_ROUND_TRIPS * self._node.links.bytes_in_flight(peer) / self._size) for peer in living
        }
        if under_way.total() >= min(IN_FLIGHT + sum(extra_slots.values()), MOST_IN_FLIGHT):
            return None
        for segment, appointment in self._asked.items():
            peer_limit = IN_FLIGHT_PER_PEER + extra_slots.get(appointment.peer, 0)
            is_free = not appointment.is_under_way and under_way[appointment.peer] < peer_limit
            is_due = appointment.not_before <= now and appointment.peer in living
            if is_free and is_due and self._node.ledger.is_offered(segment):
                return segment
        return None

    # Answering

    async def _answer(self, conversation: Conversation, head: Head) -> None:
        """Answer a peer's proposal with the segments that this island agrees to pack and exchange.

        No peer gets more than its share of twice the window.
        """
        node = self._node
        peer = head["from"]
        kept = set(head["kept"])
        self._promised = {k: each for k, each in self._promised.items() if each.peer != peer or k in kept}
        taken = {*self._asked, *self._promised}
        most = min(2 * self._window(), self._max_window)
        share = math.ceil(most / len({peer, *node.links.peers}))
        promised = sum(each.peer == peer for each in self._promised.values())
        # One appointment is granted beyond the window, or an island that only dials out might never find room.
        room = min(share - promised, max(most - len(taken), int(not promised and len(taken) < 2 * most)))
        count = max(min(head["count"], room), 0) if node.is_current() else 0
        # Proposals cross on a long link. If both asked for one segment, each would find the other busy.
        _, proposed = self._proposing.get(peer, (0, []))
        taken.update(segment for segment in proposed if asks(node.name, peer, segment))
        accepted = [segment for segment in dict.fromkeys(head["segments"]) if segment not in taken][:count]
        now = asyncio.get_running_loop().time()
        self._promised |= {segment: _Appointment(peer, now) for segment in accepted}
        self._update_wanted()
        prepared = [segment for segment, each in self._promised.items() if each.peer == peer]
        await conversation.send(node.hello() | {"prepared": prepared})
