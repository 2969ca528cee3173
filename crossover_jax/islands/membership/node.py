"""The protocol between islands: what they ask and answer, in coroutines that know neither sockets nor threads."""

import asyncio
import collections
import contextlib
import functools
import math
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

from crossover_jax.islands.network.roster import OBSERVER, Superseded
from crossover_jax.islands.network.stream import Head, LinkError, OtherVersion
from crossover_jax.islands.network.transport import Conversation, Transport
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.protocol.heads import (
    TREES,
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
    """One life of an island, as other islands see it. The parts above it add their requests to `answers`."""

    def __init__(
        self,
        name: str,
        incarnation: int,
        layout: Layout,
        transport: Transport,
        *,
        patience: float = 30.0,
        limit: float = 100.0,
        largest_batch: int = 0,
    ):
        self.name, self.incarnation, self.layout, self.transport = name, incarnation, layout, transport
        self.patience, self.limit = patience, limit
        self.clock = Clock()
        self.links = Links(name)
        self.incarnations: dict[str, int] = {}  # the newest known one, by name
        self.over: Exception | None = None  # why this life must end
        self.hosts: list[str] = []  # addresses of this island's hosts, the first one's first
        self.is_founder, self.origin, self.steps, self.exchanged, self.due = False, "", 0, 0, 0
        self.distance = math.nan
        self.weight = 1.0
        self.gradient_scale: float | None = None  # the factor in `weight` that follows the size of the gradients
        self.lineage = Lineage()
        self.is_joining = False
        self.terms: dict[str, str] = {}  # what must be equal on all islands, by name
        self.news: Head = {}  # for the census, in every first message
        self.label = ""
        self.labels: dict[str, str] = {}  # of others, by name
        self.listens = True
        self.ending: Head = {}  # how far this island is with the run's end
        self.last_work: dict[str, float] = {}  # samples by island: in its last parameters, and then in their mean
        self.donor = handover.Donor(largest_batch)
        self.blocking: Callable[..., Awaitable[Any]] = asyncio.to_thread  # calls a function while others are answered
        # For the parts above this one: their requests, and what they must hear of.
        self.answers: dict[str, Answer] = {}
        self.listeners: list[Callable[[Head], None]] = []  # of each first message from an island of this run
        self.more_status: list[Callable[[], Head]] = []
        self.more_hello: Callable[[], Head] = dict
        self.is_closed = False  # it has finished, or leaves
        self.publication: int | None = None  # the number of the last parameters that the loop has offered
        self.is_working = False  # the training loop has said that it evaluates or saves
        self.is_behind = False  # it was away, and has neither taken a peer's state nor gone on from its own
        self.longest_step = 0.0  # seconds between two of its calls
        self.called_at = math.inf  # when the training loop last called; its first step may compile for long
        self._published_at, self._interval = -math.inf, 1.0  # when the last one was, and seconds between two
        self._intervals = collections.deque([self._interval], 5)
        self._turns: dict[str, list[asyncio.Future]] = {}  # who waits for a caller's next call
        self._asking = 0.0  # seconds to an answer

    # What the island calls

    def note_publication(self, number: int) -> None:
        """The training loop has offered its parameters."""
        now = asyncio.get_running_loop().time()
        if now > self._published_at > -math.inf:
            self._interval = now - self._published_at
            self._intervals.append(self._interval)
        self._published_at = now
        self.publication = number

    def close(self) -> None:
        """Offer no further parameters."""
        self.is_closed = True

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

    def is_reachable(self) -> bool:
        """Whether all peers can dial this island, as far as it knows."""
        return self.listens and not self.links.one_way

    def is_same_run(self, head: Head) -> bool:
        """Whether the sender of a message trains what this island trains."""
        return not other_run(head, self.layout)

    def is_donor(self) -> bool:
        """Whether newcomers prefer this island's state: it has met another or began the run, and is not behind."""
        return (self.exchanged > 0 or self.is_founder) and not self.is_behind and not self.lineage.overtaken_by

    def living(self) -> list[str]:
        """The peers that this island can dial, and that are not known to be away."""
        return self.links.living(asyncio.get_running_loop().time())

    # Asking

    def failed(self, peer: str, error: LinkError) -> None:
        """Note a link's error, and ask that peer for nothing for a while."""
        self.links.leave_alone(peer, asyncio.get_running_loop().time())
        if not self.is_closed:  # by then peers leave
            self.links.keep_error(peer, str(error), "failed")

    async def status(self, peer: str, address: str | None = None) -> Head:
        """The status of a peer, or of the island at an address. Raises `LinkError`."""
        async with self.ask(peer, "status", address) as (_, head):
            return head

    async def fetch(
        self,
        peer: str,
        what: str,
        receiver: Receiver,
        address: str | None = None,
        checksums: Sequence[str] = (),
        first: int = 0,
    ) -> Head:
        """Fill `receiver` with one of a peer's `TREES`; returns the last head. Raises as `handover.take` does.

        It keeps the pieces before number `first`. With the `checksums` of its own, only pieces that differ travel.
        """

        async def receive(conversation: Conversation, longest: int) -> tuple[Head, bytearray]:
            head, body = await conversation.receive(longest)
            self.raise_if_refused(head)
            return head, body

        @contextlib.asynccontextmanager
        async def connect(number: int) -> AsyncIterator[handover.Receive]:
            async with self.ask(peer, what, address, handover=number) as (further, _):
                await further.send({"ready": True})
                yield functools.partial(receive, further)

        async with self.ask(peer, what, address, checksums=list(checksums), first=first) as (conversation, answer):
            head = await handover.take(
                functools.partial(receive, conversation),
                connect if address or peer in self.links.members else None,  # a caller lends only one connection
                answer,
                what,
                receiver,
                patience=self.patience,
                blocking=self.blocking,
                first=first,
                num_checksums=len(checksums),
            )
            self.hear(head, answer["from"])
            return head

    @contextlib.asynccontextmanager
    async def ask(
        self,
        peer: str,
        do: str,
        address: str | None = None,
        /,
        *,
        at: str | None = None,
        body: Sequence[Any] = (),
        **request: Any,
    ) -> AsyncIterator[tuple[Conversation, Head]]:
        """A conversation and its first answer: with a peer, perhaps `at` a new place, or with anybody at `address`.

        A `body` follows the request at once, in a message of its own, so the peer can check the request first.
        """
        where = address or at or self.links.members.get(peer)
        if where is None and peer not in self.links.callers:
            raise LinkError(f"{peer} is not in the roster")
        began = asyncio.get_running_loop().time()
        opened = self.transport.connect(where, None if address else peer) if where else self._turned(peer)
        async with opened as conversation:
            asked_at = asyncio.get_running_loop().time()
            await conversation.send(self.hello() | {"do": do} | request)
            if body:
                await conversation.send({}, *body)
            head, _ = await conversation.receive()
            if where:
                self._asking += 0.1 * (asyncio.get_running_loop().time() - began - self._asking)
            if (self.name, do) != (OBSERVER, "status") and "from" in head and (why := other_version(head)):
                raise OtherVersion(why)
            self.raise_if_refused(head)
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

    def raise_if_refused(self, head: Head) -> None:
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
        if head["do"] == "status":
            await conversation.send(self.hello() | self.describe(asyncio.get_running_loop().time()))
        elif head["do"] in TREES:
            await self._answer_fetch(conversation, head)
        elif head["do"] in self.answers:
            await self.answers[head["do"]](conversation, head)
        else:
            await conversation.send(self.hello() | {"refused": f"{head['do']} is nothing that can be asked for"})

    async def _answer_fetch(self, conversation: Conversation, head: Head) -> None:
        def waiting() -> Head:
            if self.is_idle(asyncio.get_running_loop().time()):
                return {"refused": f"its loop has not called `exchange` for {self.longest_pause:g} s"}
            return {"wait": True, "working": self.is_working or self.longest_pause > self.patience}

        def last() -> Head:
            return self.hello() | {"steps": self.steps} | self.lineage.summary(self.clock.counts)

        await conversation.send(self.hello() | {"wait": True})
        await self.donor.give(conversation, head, waiting, last)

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
            **self.more_hello(),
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
            "publication": self.publication,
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
            **{key: value for more in self.more_status for key, value in more().items()},
        }
