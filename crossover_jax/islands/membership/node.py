"""The protocol between islands: what they ask and answer, in coroutines that know neither sockets nor threads."""

import asyncio
import collections
import contextlib
import itertools
import math
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from typing import Any

import numpy as np

from crossover_jax.islands.gossip.ledger import ABORTED, COMMITTED, Ledger, Publication, Segment
from crossover_jax.islands.gossip.peers import deal, deal_again
from crossover_jax.islands.network.roster import OBSERVER, Superseded
from crossover_jax.islands.network.stream import Head, LinkError, OtherVersion
from crossover_jax.islands.network.transport import Conversation, Transport
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.protocol.heads import (
    TREES,
    is_count,
    is_incarnation,
    is_label,
    is_name,
    other_run,
    other_version,
    refusal,
    short,
    weight_problem,
)
from crossover_jax.islands.protocol.layout import PROTOCOL, Layout
from crossover_jax.islands.protocol.lineage import Lineage
from crossover_jax.islands.protocol.links import Links
from crossover_jax.islands.transfer import handover
from crossover_jax.islands.transfer.state import Receiver

TURN = 10.0  # seconds within which a caller must call again, if this island has a question for it
Answer = Callable[[Conversation, Head], Awaitable[None]]


class Node:
    """One life of an island, as other islands see it.

    One conversation exchanges one segment. The asker has reserved its own; the other island reserves and says so, or is
    busy. Both send their bits at once and check what has come. The asker confirms, the other commits and says so, and
    then the asker commits. If that last message is lost, the asker asks for it, and keeps its segment reserved until it
    knows. If a conversation ends before that, the exchange did not happen.
    """

    def __init__(
        self,
        name: str,
        incarnation: int,
        layout: Layout,
        transport: Transport,
        *,
        seed: int = 0,
        patience: float = 30.0,
        limit: float = 100.0,
        rounds: int = 1,
        largest_batch: int = 0,
    ):
        self.name, self.incarnation, self.layout, self.transport = name, incarnation, layout, transport
        self.patience, self.limit = patience, limit
        self.ledger, self.clock = Ledger(len(layout.segments), rounds, layout.mixed), Clock()
        self.links = Links(name)
        self.incarnations: dict[str, int] = {}  # the newest known one, by name
        self.over: Exception | None = None  # why this life must end
        self.hosts: list[str] = []  # addresses of this island's hosts, the first one's first
        self.is_founder, self.origin, self.steps, self.exchanged, self.due = False, "", 0, 0, 0
        self.distance = math.nan
        self.weight = 1.0
        self.lineage = Lineage()
        self.is_joining = False
        self.terms: dict[str, str] = {}  # what must be equal on all islands, by name
        self.news: Head = {}  # for the census, in every first message
        self.label = ""
        self.labels: dict[str, str] = {}  # of others, by name
        self.listens = True
        self.ending: Head = {}  # how far this island is with the run's end
        self.donor = handover.Donor(largest_batch)
        self.blocking: Callable[..., Awaitable[Any]] = asyncio.to_thread  # calls a function while others are answered
        # For the parts above this one: their requests, and what they must hear of.
        self.answers: dict[str, Answer] = {}
        self.listeners: list[Callable[[Head], None]] = []  # of each first message from an island of this run
        self.more_status: Callable[[], Head] = dict
        self.on_exchanged: Callable[[int, str], None] = lambda segment, peer: None
        self.on_published: Callable[[], None] = lambda: None
        self.is_offered_again: Callable[[], bool] = lambda: True  # in a further round
        self.is_working = False  # the training loop has said that it evaluates or saves
        self.is_behind = False  # it was away, and has neither taken a peer's state nor gone on from its own
        self.longest_step = 0.0  # seconds between two of its calls
        self.called_at = math.inf  # when the training loop last called; its first step may compile for long
        self._published_at, self._interval = -math.inf, 1.0  # when the last one was, and seconds between two
        self._intervals = collections.deque([self._interval], 5)
        self._turns: dict[str, list[asyncio.Future]] = {}  # who waits for a caller's next call
        self._asking, self._published = 0.0, asyncio.Event()  # seconds to an answer
        self._dealt: tuple[int, list[list[str]]] = -1, []
        self._rng = np.random.default_rng([seed, incarnation % (1 << 32), *name.encode()])
        self._ids = itertools.count()

    # What the island calls

    def publish(self, publication: Publication, kept: Collection[int] = ()) -> None:
        """Offer what has just been packed, and the `kept` segments of the last publication."""
        self.ledger.publish(publication, kept)
        now = asyncio.get_running_loop().time()
        if now > self._published_at > -math.inf:
            self._interval = now - self._published_at
            self._intervals.append(self._interval)
        self._published_at = now
        self.due += len(self.layout.segments) * self.ledger.rounds if self.links.peers else 0
        self._published.set()
        self._published = asyncio.Event()
        self.on_published()

    @property
    def interval(self) -> float:
        """The usual seconds between two publications; an evaluation does not count."""
        return statistics.median_low(self._intervals)

    @property
    def longest_pause(self) -> float:
        """Seconds without a call of the training loop after which it seems to have ended."""
        return max(self.patience, 3 * self.longest_step)

    def is_idle(self, now: float) -> bool:
        """Whether the training loop seems to have ended."""
        return not self.is_working and now - self.called_at > self.longest_pause

    def is_current(self) -> bool:
        """Whether the last publication is recent enough to be exchanged."""
        age = asyncio.get_running_loop().time() - self._published_at
        is_withdrawn = self.ledger.is_closed or self.is_joining or self.lineage.overtaken_by
        return not is_withdrawn and age <= self.longest_pause

    def is_reachable(self) -> bool:
        """Whether all peers can dial this island, as far as it knows."""
        return self.listens and not self.links.one_way

    def is_same_run(self, head: Head) -> bool:
        """Whether the sender of a message trains what this island trains."""
        return not other_run(head, self.layout)

    def _reserve(self, segment: int, id: str) -> Publication | None:
        return self.ledger.reserve(segment, id) if self.is_current() else None

    def _commit(self, id: str, theirs: Segment, fraction: float, segment: int, peer: str) -> bool:
        if not self.ledger.commit(id, theirs, fraction, again=self.is_offered_again()):
            return False
        self.exchanged += 1
        self.on_exchanged(segment, peer)
        return True

    def is_donor(self) -> bool:
        """Whether newcomers prefer this island's state: it has met another or began the run, and is not behind."""
        return (self.exchanged > 0 or self.is_founder) and not self.is_behind and not self.lineage.overtaken_by

    async def gossip(self) -> None:
        """Exchange every segment of every publication, forever. A peer that hangs delays only one segment."""
        async with asyncio.TaskGroup() as group:
            for segment in range(len(self.layout.segments)):
                group.create_task(self._gossip_of(segment))

    async def _gossip_of(self, segment: int) -> None:
        while True:
            published, now = self._published, self.ledger.now
            peers = self._peers(now.number, segment) if now else []
            while not published.is_set():
                for peer in peers:
                    if published.is_set() or not self.ledger.is_offered(segment):
                        break
                    await self.exchange(segment, peer)
                # A segment that has met no peer by then draws again. Not sooner than asking takes: an asker is busy.
                wait = max(0.1 * self._interval, 4 * self._asking) * self._rng.uniform(0.5, 1.5)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait):
                        await published.wait()
                peers = deal_again(self.name, self.living(), segment, self._rng, self.links.one_way)

    def _peers(self, number: int, segment: int) -> list[str]:
        if self._dealt[0] != number:
            count = len(self.layout.segments)
            self._dealt = number, deal(self.name, self.living(), count, self._rng, self.links.one_way)
        return self._dealt[1][segment]

    def living(self) -> list[str]:
        """The peers that this island can dial, and that are not known to be away."""
        return self.links.living(asyncio.get_running_loop().time())

    # Asking

    async def exchange(self, segment: int, peer: str) -> bool:
        """Exchange one segment with one peer; returns whether the exchange took place."""
        id = f"{self.name}@{self.incarnation}:{next(self._ids)}"
        publication = self._reserve(segment, id)
        if publication is None:
            return False
        theirs, granted, outcome = None, None, ABORTED
        fraction = 0.0
        weight = self.weight  # read once: both sides must use the same two weights
        request: Head = {
            "segment": segment,
            "id": id,
            "weight": weight,
            "round_trip": round(self.links.round_trip(peer), 5),
        }
        try:
            async with self.ask(peer, "exchange", **request) as (conversation, head):
                if "granted" in head:
                    fraction = _fraction(weight, head)
                    theirs = await self._swap(conversation, peer, segment, publication)
                    granted = head.get("incarnation")
                    await conversation.send({"confirm": True})
                    head, _ = await conversation.receive()
                    granted = None  # the other has answered: no need to ask for the outcome
                    self._raise_if_refused(head)
                    outcome = head.get("outcome", ABORTED)
                self.links.counts["busy"] += "busy" in head
        except LinkError as error:
            self.failed(peer, error)
            if granted is not None:
                outcome = await self._outcome(peer, id, granted)
        finally:
            took_place = (
                outcome == COMMITTED and theirs is not None and self._commit(id, theirs, fraction, segment, peer)
            )
            if not took_place:
                self.ledger.abort(id)
        if took_place:
            self.links.works(peer)  # not sooner: a peer may answer, and yet be unable to exchange
        return took_place

    def failed(self, peer: str, error: LinkError) -> None:
        """Note a link's error, and ask that peer for nothing for a while."""
        self.links.leave_alone(peer, asyncio.get_running_loop().time())
        self.links.keep_error(peer, str(error), "failed")

    async def _swap(self, conversation: Conversation, peer: str, segment: int, publication: Publication) -> Segment:
        """Send our segment and receive theirs at the same time; returns theirs if it is valid. Raises `LinkError`."""
        longest, began = self.layout.size(segment), asyncio.get_running_loop().time()
        sending = asyncio.ensure_future(conversation.send({}, *publication.segments[segment]))
        try:
            with self.links.carrying(peer, longest, asyncio.get_running_loop().time):
                _, body = await conversation.receive(longest)
                await sending
            seconds = asyncio.get_running_loop().time() - began
            self.links.count(peer, longest, seconds, conversation.packets())
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)  # raises only if this task itself is cancelled
        problem = f"must have {longest} bytes; it has {len(body)}"
        if len(body) == longest:
            theirs = self.layout.split(segment, body)
            problem = self.layout.problem(segment, theirs, publication.scale, self.limit)
            if not problem:
                return theirs
        await conversation.send({"refused": f"segment {segment} {problem}"})
        raise LinkError(f"refused: segment {segment} {problem}")

    async def _outcome(self, peer: str, id: str, incarnation: int) -> str:
        """The outcome of an exchange whose last message was lost; aborted if nobody is left who knows it."""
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

    async def status(self, peer: str, address: str | None = None) -> Head:
        """The status of a peer, or of the island at an address. Raises `LinkError`."""
        async with self.ask(peer, "status", address) as (_, head):
            return head

    async def fetch(
        self, peer: str, what: str, receiver: Receiver, address: str | None = None, checksums: Sequence[str] = ()
    ) -> Head:
        """Fill `receiver` with one of a peer's `TREES`; returns the last head. Raises as `handover.take` does.

        With the `checksums` of the receiver's own pieces, only those that differ travel.
        """
        async with self.ask(peer, what, address, checksums=list(checksums)) as (conversation, first):

            async def receive(longest: int) -> tuple[Head, bytearray]:
                head, body = await conversation.receive(longest)
                self._raise_if_refused(head)
                return head, body

            head = await handover.take(receive, first, what, receiver, self.patience, self.blocking, len(checksums))
            self.hear(head, first["from"])
            return head

    @contextlib.asynccontextmanager
    async def ask(
        self, peer: str, do: str, address: str | None = None, /, *, at: str | None = None, **request: Any
    ) -> AsyncIterator[tuple[Conversation, Head]]:
        """A conversation and its first answer: with a peer, perhaps `at` a new place, or with anybody at `address`."""
        where = address or at or self.links.members.get(peer)
        if where is None and peer not in self.links.callers:
            raise LinkError(f"{peer} is not in the roster")
        began = asyncio.get_running_loop().time()
        opened = self.transport.connect(where, None if address else peer) if where else self._turned(peer)
        async with opened as conversation:
            asked_at = asyncio.get_running_loop().time()
            await conversation.send(self.hello() | {"do": do} | request)
            head, _ = await conversation.receive()
            if where:
                self._asking += 0.1 * (asyncio.get_running_loop().time() - began - self._asking)
            if (self.name, do) != (OBSERVER, "status") and "from" in head and (why := other_version(head)):
                raise OtherVersion(why)
            self._raise_if_refused(head)
            self.hear(head, conversation.peer or (None if address else peer))
            self.links.has_answered(head["from"], asyncio.get_running_loop().time() - asked_at)
            yield conversation, head

    @contextlib.asynccontextmanager
    async def _turned(self, caller: str) -> AsyncIterator[Conversation]:
        """A conversation with an island that cannot be dialled, on the connection of its next call."""
        turn = asyncio.get_running_loop().create_future()
        self._turns.setdefault(caller, []).append(turn)
        is_whole = False
        try:
            await asyncio.wait([turn], timeout=min(TURN, self.patience))
            if not turn.done():
                self.links.callers = {peer: at for peer, at in self.links.callers.items() if peer != caller}
                raise LinkError(f"{caller} only dials out, and has not called again")
            yield turn.result()[0]
            is_whole = True
        finally:
            self._turns[caller].remove(turn)
            if not self._turns[caller]:
                del self._turns[caller]
            if not turn.cancel() and not turn.result()[1].done():
                turn.result()[1].set_result(is_whole)

    def next_turn(self, caller: str) -> Callable[[Conversation], Awaitable[None]] | None:
        """If this island has a question for a caller: what lends it the caller's conversation, until it has ended."""
        turn = next((turn for turn in self._turns.get(caller, ()) if not turn.done()), None)

        async def lend(conversation: Conversation) -> None:
            is_whole = asyncio.get_running_loop().create_future()
            if turn is None or turn.done():
                raise LinkError("the question has been withdrawn")
            turn.set_result((conversation, is_whole))
            if not await is_whole:
                raise LinkError("the conversation has ended early")

        return None if turn is None else lend

    def _raise_if_refused(self, head: Head) -> None:
        if "refused" in head:
            self._supersede(head.get("superseded"))
            raise LinkError(f"refused: {short(head['refused'])}")

    # Answering

    async def answer(self, conversation: Conversation) -> None:
        """Answer one conversation that the other side has begun."""
        head, _ = await conversation.receive()
        refused = refusal(head, conversation.peer, self.layout, self.incarnations)
        if refused:
            self.links.keep_error(short(head.get("from")), f"it was refused: {refused['refused']}", "refused")
            await conversation.send(self.hello() | refused)
            return
        self.hear(head)
        if head["do"] == "exchange":
            await self._answer_exchange(conversation, head)
        elif head["do"] == "outcome":
            await conversation.send(self.hello() | {"outcome": self.ledger.abort(head["id"])})
        elif head["do"] == "status":
            await conversation.send(self.hello() | self.describe(asyncio.get_running_loop().time()))
        elif head["do"] in TREES:
            await self._answer_fetch(conversation, head)
        elif head["do"] in self.answers:
            await self.answers[head["do"]](conversation, head)
        else:
            await conversation.send(self.hello() | {"refused": f"{head['do']} is nothing that can be asked for"})

    async def _answer_exchange(self, conversation: Conversation, head: Head) -> None:
        segment, id = head["segment"], head["id"]
        round_trip = head.get("round_trip")
        if head["from"] in self.links.callers and is_count(round_trip) and round_trip:  # only who asks can measure it
            self.links.has_answered(head["from"], min(round_trip, self.patience))
        publication = self._reserve(segment, id) if self.lineage.is_related(head) else None
        if publication is None:
            await conversation.send(self.hello() | {"busy": True})
            return
        hello = self.hello()
        fraction = _fraction(hello["weight"], head)
        try:
            await conversation.send(hello | {"granted": publication.number})
            theirs = await self._swap(conversation, head["from"], segment, publication)
            said, _ = await conversation.receive()
            self._raise_if_refused(said)
            if said.get("confirm") is True and self._commit(id, theirs, fraction, segment, head["from"]):
                self.links.errors.pop(head["from"], None)
        except LinkError as error:
            self.links.keep_error(head["from"], str(error), "failed")
            raise
        finally:
            outcome = self.ledger.abort(id)  # does nothing once it has been committed
        await conversation.send({"outcome": outcome})

    async def _answer_fetch(self, conversation: Conversation, head: Head) -> None:
        def waiting() -> Head:
            if self.is_idle(asyncio.get_running_loop().time()):
                return {"refused": f"its loop has not called `exchange` for {self.longest_pause:g} s"}
            return {"wait": True, "working": self.is_working or self.longest_pause > self.patience}

        def last() -> Head:
            return self.hello() | {"steps": self.steps} | self.lineage.summary(self.clock.counts)

        await conversation.send(self.hello() | {"wait": True})
        checksums = head["checksums"] if isinstance(head.get("checksums"), list) else []
        await self.donor.give(conversation, head["do"], waiting, last, lambda: self.interval, checksums)

    # What all messages carry

    def hello(self) -> Head:
        """The sender's name, life and model, and how far the run is."""
        return {
            "from": self.name,
            "incarnation": self.incarnation,
            "protocol": PROTOCOL,
            "model": self.layout.model,
            "base": self.layout.base,
            "label": self.label,
            "fingerprint": self.layout.fingerprint,
            "clock": self.clock.latest,
            "branch": self.lineage.branch,
            "weight": self.weight,
            **self.news,
        }

    def hear(self, head: Head, expected: str | None = None) -> None:
        """Accept what another island says of itself, and of the clock."""
        name, incarnation, counts = head.get("from"), head.get("incarnation"), head.get("clock")
        if not is_name(name) or not is_incarnation(incarnation):
            raise LinkError("an answer that is not in this protocol")
        if why := weight_problem(head):
            raise LinkError(why)
        if expected not in (None, name):
            raise LinkError(f"{expected!r} was asked, and {short(name)} has answered")
        if name == self.name:
            self._supersede(incarnation)
        if incarnation > self.incarnations.get(name, incarnation):
            self.links.has_restarted(name)
        self.incarnations[name] = max(incarnation, self.incarnations.pop(name, 0))
        self.links.forget_the_oldest(self.incarnations)
        if not self.is_same_run(head):
            return
        if is_label(head.get("label")):
            self.labels.pop(name, None)
            self.labels[name] = head["label"]
            self.links.forget_the_oldest(self.labels)
        # Who has no state yet would keep the clock of a run that has died.
        if self.origin and isinstance(counts, dict) and self.lineage.is_related(head):
            self.clock.merge(counts)
        for listener in self.listeners:
            listener(head)

    def _supersede(self, incarnation: Any) -> None:
        if is_incarnation(incarnation) and incarnation > self.incarnation:
            self.over = Superseded(
                f"a newer process has the name {self.name!r} (incarnation {incarnation}, this one is "
                f"{self.incarnation}): this one must end."
            )

    def describe(self, now: float) -> Head:
        """What others can see of this island. Any thread may ask, also when the network's has ended."""
        age, impaired = now - self.called_at, self.links.impaired.copy()
        return {
            "steps": self.steps,
            **self.lineage.summary(self.clock.counts),
            "terms": self.terms,
            "total": self.clock.total,
            "publication": self.ledger.now.number if self.ledger.now else None,
            "age": round(age, 3) if math.isfinite(age) else None,
            "idle": self.is_idle(now),
            "ending": self.ending,
            "origin": self.origin,
            "donor": self.is_donor(),
            "exchanged": self.exchanged,
            "due": max(self.due, self.exchanged),  # others may have come before we knew of them
            "distance": self.distance if math.isfinite(self.distance) else None,
            "errors": self.links.errors.copy(),
            "rates": self.links.rates(),
            "achieved_rates": self.links.achieved_rates(now),
            "round_trips": {peer: self.links.round_trip(peer) for peer in self.links.peers},
            "sent_bytes": dict(getattr(self.transport, "sent_bytes", {})),
            "impaired": {peer: why for peer, why in impaired.items() if peer in self.links.members},
            "strangers": getattr(self.transport, "refused", {}).copy(),
            "counts": dict(self.links.counts),
            "members": self.links.peers,
            "addresses": self.links.members,
            "incarnations": self.incarnations.copy(),
            "hosts": self.hosts,
            **self.more_status(),
        }


def _fraction(weight: float, head: Head) -> float:
    """How far an island of this weight moves towards the sender of a checked message."""
    peer_weight = head.get("weight", 1)
    return peer_weight / (weight + peer_weight)
