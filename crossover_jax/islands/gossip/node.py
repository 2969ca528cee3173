"""The commit protocol by which two islands swap a segment, a slice of their parameters."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from crossover_jax.islands.gossip.ledger import ABORTED, COMMITTED, Ledger, Publication, Segment
from crossover_jax.islands.gossip.peers import deal, redraw_peers
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation, Transport
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.protocol.heads import is_count
from crossover_jax.islands.protocol.layout import Layout
from crossover_jax.islands.protocol.lineage import parse_counts, summarize_counts


class GossipNode(Node):
    """An island that gossips.

    One conversation exchanges one segment. The initiator reserves its segment and sends a request. The responder
    reserves its own and grants the request, or replies that it is busy. Both send their values at the same time, and
    validate what they receive. The initiator confirms, the responder commits and reports the outcome, and then the
    initiator commits.

    If the outcome is lost, the initiator asks for it, and keeps its segment reserved until it knows. If the
    conversation ends before the responder commits, the exchange is aborted.

    Other keyword arguments are passed to `Node`.
    """

    def __init__(
        self,
        name: str,
        incarnation: int,
        layout: Layout,
        transport: Transport,
        *,
        seed: int = 0,
        rounds: int = 1,
        **keys: Any,
    ):
        super().__init__(name, incarnation, layout, transport, **keys)
        self.ledger = Ledger(len(layout.segments), rounds, layout.mixed)
        self.received = Clock()  # the samples behind the segments of all committed exchanges
        self._on_exchanged: Callable[[int, str], None] = lambda segment, peer: None
        self._on_published: Callable[[], None] = lambda: None
        self._is_offered_again: Callable[[], bool] = lambda: True  # whether an exchanged segment gets a further round
        self.handlers.add_answer("exchange", self._answer_exchange)
        self.handlers.add_answer("outcome", self._answer_outcome)
        self._published = asyncio.Event()
        # A publication's number, and the peers for each segment.
        self._drawn_peers: tuple[int, list[list[str]]] = -1, []
        self._rng = np.random.default_rng([seed, incarnation % (1 << 32), *name.encode()])
        self._ids = itertools.count()

    def register_scheduler(
        self,
        *,
        on_exchanged: Callable[[int, str], None],
        on_published: Callable[[], None],
        is_offered_again: Callable[[], bool],
    ) -> None:
        """Register the callbacks of a scheduler that chooses segments and peers in the place of `gossip`."""
        self._on_exchanged = on_exchanged
        self._on_published = on_published
        self._is_offered_again = is_offered_again

    def publish(self, publication: Publication, kept: Collection[int] = ()) -> None:
        """Offer newly encoded segments to the peers, together with the `kept` segments of the last offer."""
        self.ledger.publish(publication, kept)
        self.stats.note_publication(publication.number, asyncio.get_running_loop().time())
        self.stats.count_due(len(self.layout.segments) * self.ledger.rounds if self.links.peers else 0)
        self._published.set()
        self._published = asyncio.Event()
        self._on_published()

    def close(self) -> None:
        super().close()
        self.ledger.is_closed = True

    def is_current(self) -> bool:
        """Return whether the parameters on offer are recent enough to be exchanged."""
        age = asyncio.get_running_loop().time() - self.stats.published_at
        is_withdrawn = self.ledger.is_closed or self.life.is_joining or self.lineage.overtaken_by
        return not is_withdrawn and age <= self.longest_pause

    def _reserve(self, segment: int, id: str) -> Publication | None:
        """Lock a segment for the exchange `id`, and return the parameters on offer; None if it is unavailable."""
        return self.ledger.reserve(segment, id) if self.is_current() else None

    def _progress(self) -> Head:
        """Return the header fields that tell a peer which samples this island's parameters hold."""
        return summarize_counts(self.clock.latest, self.held.counts)

    def _commit(self, id: str, theirs: Segment, fraction: float, segment: int, head: Head) -> bool:
        """Queue the segment of the peer with this header for the training loop. Return False if that was aborted."""
        if not self.ledger.commit(id, theirs, fraction, again=self._is_offered_again()):
            return False
        self.stats.count_exchanged(1)
        self.received.merge(parse_counts(head))
        self._on_exchanged(segment, head["from"])
        return True

    async def gossip(self) -> None:
        """Exchange each segment whenever it is offered anew, forever. A peer that hangs delays only one segment."""
        async with asyncio.TaskGroup() as group:
            for segment in range(len(self.layout.segments)):
                group.create_task(self._gossip_segment(segment))

    async def _gossip_segment(self, segment: int) -> None:
        """Try peers for one segment whenever it is offered anew, forever."""
        while True:
            published, publication = self._published, self.ledger.now
            peers = self._choose_peers(publication.number, segment) if publication else []
            while not published.is_set():
                for peer in peers:
                    if published.is_set() or not self.ledger.is_offered(segment):
                        break
                    await self.exchange(segment, peer)
                # Draw new peers after a short wait. The wait is several times as long as a request, because a segment
                # that is reserved for a request is unavailable to peers.
                wait = max(0.1 * self.stats.last_interval, 4 * self.answer_seconds) * self._rng.uniform(0.5, 1.5)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait):
                        await published.wait()
                peers = redraw_peers(self.name, self.living(), segment, self._rng, self.links.one_way)

    def _choose_peers(self, number: int, segment: int) -> list[str]:
        """Return the peers to ask for a segment. They are drawn once for each offer of parameters."""
        if self._drawn_peers[0] != number:
            count = len(self.layout.segments)
            self._drawn_peers = number, deal(self.name, self.living(), count, self._rng, self.links.one_way)
        return self._drawn_peers[1][segment]

    # Asking

    async def exchange(self, segment: int, peer: str) -> bool:
        """Exchange one segment with one peer; returns whether the exchange took place."""
        id = f"{self.name}@{self.life.incarnation}:{next(self._ids)}"
        publication = self._reserve(segment, id)
        if publication is None:
            return False
        theirs, peer_incarnation, outcome = None, None, ABORTED
        fraction, head = 0.0, {}
        weight = self.training.weight  # read once: both sides must use the same two weights
        request: Head = {
            "segment": segment,
            "id": id,
            "weight": weight,
            "round_trip": round(self.links.round_trip(peer), 5),
            **self._progress(),
        }
        try:
            async with self.ask(peer, "exchange", **request) as (conversation, head):
                if "granted" in head:
                    fraction = _mixing_fraction(weight, head)
                    theirs = await self._swap(conversation, peer, segment, publication)
                    peer_incarnation = head.get("incarnation")
                    await conversation.send({"confirm": True})
                    reply, _ = await conversation.receive()
                    peer_incarnation = None  # the other has answered: no need to ask for the outcome
                    self.raise_if_refused(reply)
                    outcome = reply.get("outcome", ABORTED)
                self.links.counts["busy"] += "busy" in head
        except LinkError as error:
            self.record_failure(peer, error)
            if peer_incarnation is not None:  # the peer may have committed, and its reply was lost
                outcome = await self._ask_for_outcome(peer, id, peer_incarnation)
        finally:
            took_place = (
                outcome == COMMITTED and theirs is not None and self._commit(id, theirs, fraction, segment, head)
            )
            if not took_place:
                self.ledger.abort(id)
        if took_place:
            self.links.record_success(peer)  # not sooner: a peer may answer, and yet be unable to exchange
        return took_place

    async def _swap(self, conversation: Conversation, peer: str, segment: int, publication: Publication) -> Segment:
        """Send our segment and receive theirs at the same time; returns theirs if it is valid. Raises `LinkError`."""
        num_bytes, began = self.layout.size(segment), asyncio.get_running_loop().time()
        sending = asyncio.ensure_future(conversation.send({}, *publication.segments[segment]))
        try:
            with self.links.time_transfer(peer, num_bytes, asyncio.get_running_loop().time):
                _, body = await conversation.receive(num_bytes)
                await sending
            seconds = asyncio.get_running_loop().time() - began
            self.links.count(peer, num_bytes, seconds, conversation.packets())
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)  # raises only if this task itself is cancelled
        problem = f"must have {num_bytes} bytes; it has {len(body)}"
        if len(body) == num_bytes:
            theirs = self.layout.split(segment, body)
            problem = self.layout.problem(segment, theirs, publication.scale, self.limit)
            if not problem:
                return theirs
        await conversation.send({"refused": f"segment {segment} {problem}"})
        raise LinkError(f"refused: segment {segment} {problem}")

    async def _ask_for_outcome(self, peer: str, id: str, incarnation: int) -> str:
        """Ask whether a peer has committed an exchange whose last message was lost; aborted if it cannot tell."""
        loop = asyncio.get_running_loop()
        until, wait = loop.time() + self.patience, 0.1
        while loop.time() < until and self.incarnations.get(peer, incarnation) == incarnation:
            try:
                async with self.ask(peer, "outcome", id=id) as (_, head):
                    if head.get("incarnation") == incarnation:
                        return head.get("outcome", ABORTED)
            except LinkError:
                await asyncio.sleep(wait)
                wait = min(2 * wait, 2.0)
        self.links.counts["outcomes that nobody knew"] += 1
        return ABORTED

    # Answering

    async def _answer_exchange(self, conversation: Conversation, head: Head) -> None:
        """Swap a segment with a peer that asks for it, and commit once that peer confirms."""
        segment, id = head["segment"], head["id"]
        round_trip = head.get("round_trip")
        # Only the initiator can measure the round trip, so use the value from a peer that this island cannot dial.
        if head["from"] in self.links.callers and is_count(round_trip) and round_trip:
            self.links.record_round_trip(head["from"], min(round_trip, self.patience))
        publication = self._reserve(segment, id) if self.lineage.is_related(head) else None
        if publication is None:
            await conversation.send(self.hello() | {"busy": True})
            return
        hello = self.hello()
        fraction = _mixing_fraction(hello["weight"], head)
        try:
            await conversation.send(hello | self._progress() | {"granted": publication.number})
            theirs = await self._swap(conversation, head["from"], segment, publication)
            reply, _ = await conversation.receive()
            self.raise_if_refused(reply)
            if reply.get("confirm") is True and self._commit(id, theirs, fraction, segment, head):
                self.links.errors.pop(head["from"], None)
        except LinkError as error:
            self.links.record_error(head["from"], str(error), "failed")
            raise
        finally:
            outcome = self.ledger.abort(id)  # does nothing once it has been committed
        await conversation.send({"outcome": outcome})

    async def _answer_outcome(self, conversation: Conversation, head: Head) -> None:
        """Tell a peer whether an exchange was committed. An undecided one is aborted."""
        await conversation.send(self.hello() | {"outcome": self.ledger.abort(head["id"])})


def _mixing_fraction(weight: float, head: Head) -> float:
    """Return how far an island of this weight moves towards the sender of a checked header."""
    peer_weight = head.get("weight", 1)
    return peer_weight / (weight + peer_weight)
