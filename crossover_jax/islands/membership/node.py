"""Requests and answers between islands, as coroutines that work over any `Transport`.

`Node.ask` sends a request, and `Node.answer` dispatches one. Both sides begin with the header from `hello`, and pass
the other's to `hear`. A caller is a peer that cannot be dialled: a request to it waits until it next connects, and
borrows that connection. The package `protocol` defines the other terms.
"""

import asyncio
import contextlib
import functools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.islands.membership.handlers import Handlers
from crossover_jax.islands.membership.life import FinalAverage, Life
from crossover_jax.islands.membership.stats import ExchangeStats
from crossover_jax.islands.membership.training import TrainingLoop
from crossover_jax.islands.network.roster import OBSERVER, Superseded
from crossover_jax.islands.network.stream import Head, LinkError, OtherVersion
from crossover_jax.islands.network.transport import Conversation, Transport
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.protocol.heads import (
    TREE_REQUESTS,
    describe_model_mismatch,
    describe_version_mismatch,
    is_incarnation,
    is_label,
    is_name,
    printable,
    refusal,
    weight_problem,
)
from crossover_jax.islands.protocol.layout import PROTOCOL, Layout
from crossover_jax.islands.protocol.lineage import Lineage
from crossover_jax.islands.protocol.links import Links
from crossover_jax.islands.transfer import handover
from crossover_jax.islands.transfer.state import Receiver

CALLER_WAIT_SECONDS = 10.0  # seconds for which a request waits for a caller to connect


class _Loan(NamedTuple):
    """A caller's connection, lent to a request of this island."""

    conversation: Conversation
    has_completed: asyncio.Future[bool]  # set when the request ends


class Node:
    """An island's network endpoint, which sends requests, answers them, and reports the island's status.

    The network's thread owns the node, its `links` and its `donor`. The constructor's arguments never change. `life`,
    `training`, `stats` and `final` each say which thread owns them, and change only through their methods. Layers above
    register with `handlers`. `blocking` runs a blocking function outside the event loop. A peer's values are refused if
    they exceed this island's largest parameter by more than the factor `limit`.
    """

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
        label: str = "",
        terms: Mapping[str, str] | None = None,
        listens: bool = True,
        host: int = 0,
        blocking: Callable[..., Awaitable[Any]] = asyncio.to_thread,
    ):
        self.name, self.layout, self.transport = name, layout, transport
        self.patience, self.limit = patience, limit
        self.label = label
        self.terms = dict(terms or {})  # what must be equal on all islands, by name
        self.listens = listens
        self.host = host  # this host's index in its island
        self.blocking = blocking

        self.life = Life(incarnation)
        self.training = TrainingLoop()
        self.stats = ExchangeStats()
        self.final = FinalAverage()
        self.clock = Clock()  # all samples that this island has heard of
        self.held = Clock()  # those whose training its state holds
        self.lineage = Lineage()
        self.links = Links(name)
        self.donor = handover.Donor(largest_batch)
        self.handlers = Handlers()

        self.incarnations: dict[str, int] = {}  # the newest known one, by name
        self.labels: dict[str, str] = {}  # of others, by name
        self.superseded_error: Superseded | None = None  # set once a newer process has this island's name
        self._turns: dict[str, list[asyncio.Future[_Loan]]] = {}  # requests that wait for a caller's next call
        self.answer_seconds = 0.0  # a moving average of the time from a request to its answer

    # What the island calls

    def close(self) -> None:
        """Stop offering parameters to peers."""
        self.life.close()

    def note_superseded(self, error: Superseded) -> None:
        """Record that a newer process has this island's name. The training loop's next call raises the error."""
        self.superseded_error = error

    @property
    def longest_pause(self) -> float:
        """Seconds without a call of the training loop after which it seems to have ended."""
        return max(self.patience, 3 * self.training.longest_step)

    def is_idle(self, now: float) -> bool:
        """Return whether the training loop seems to have ended."""
        return not self.training.is_working and now - self.training.called_at > self.longest_pause

    def is_reachable(self) -> bool:
        """Return whether all peers can dial this island, as far as it knows."""
        return self.listens and not self.links.one_way

    def is_same_run(self, head: Head) -> bool:
        """Return whether the sender of a message trains what this island trains."""
        return not describe_model_mismatch(head, self.layout)

    def is_donor(self) -> bool:
        """Return whether newcomers prefer this island's state: it has exchanged or founded, and is not behind."""
        is_established = self.stats.exchanged > 0 or self.life.is_founder
        return is_established and not self.life.is_behind and not self.lineage.overtaken_by

    def living(self) -> list[str]:
        """Return the peers that this island can dial, and that are not known to be away."""
        return self.links.living(asyncio.get_running_loop().time())

    # Asking

    def record_failure(self, peer: str, error: LinkError) -> None:
        """Record a link's error, and back off from that peer for a while."""
        self.links.back_off(peer, asyncio.get_running_loop().time())
        if not self.life.is_closed:  # at the end of a run, peers are expected to disappear
            self.links.record_error(peer, str(error), "failed")

    async def status(self, peer: str, address: str | None = None) -> Head:
        """Fetch the status of a peer, or of the island at an address. Raises `LinkError`."""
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
        """Download a peer's state or parameters into `receiver`; return the last header. Raises as `handover.take`.

        The receiver keeps its pieces before index `first`. If `checksums` of its pieces are given, only the pieces that
        differ are sent.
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
        """Send the request `do` to a peer, and yield the open conversation with the header of its first answer.

        `at` replaces the peer's known address. With `address`, whichever island listens there may answer.

        A `body` follows the request at once, in a message of its own, so the peer can check the request first.
        """
        where = address or at or self.links.members.get(peer)
        if where is None and peer not in self.links.callers:
            raise LinkError(f"{peer} is not in the roster")
        began = asyncio.get_running_loop().time()
        opened = self.transport.connect(where, None if address else peer) if where else self._borrow_connection(peer)
        async with opened as conversation:
            asked_at = asyncio.get_running_loop().time()
            await conversation.send(self.hello() | {"do": do} | request)
            if body:
                await conversation.send({}, *body)
            head, _ = await conversation.receive()
            if where:
                self.answer_seconds += 0.1 * (asyncio.get_running_loop().time() - began - self.answer_seconds)
            if (self.name, do) != (OBSERVER, "status") and "from" in head and (why := describe_version_mismatch(head)):
                raise OtherVersion(why)
            self.raise_if_refused(head)
            self.hear(head, conversation.peer or (None if address else peer))
            self.links.record_round_trip(head["from"], asyncio.get_running_loop().time() - asked_at)
            yield conversation, head

    @contextlib.asynccontextmanager
    async def _borrow_connection(self, caller: str) -> AsyncIterator[Conversation]:
        """Yield a conversation with a peer that cannot be dialled, on the connection of its next call."""
        loan = asyncio.get_running_loop().create_future()
        self._turns.setdefault(caller, []).append(loan)
        has_completed = False
        try:
            await asyncio.wait([loan], timeout=min(CALLER_WAIT_SECONDS, self.patience))
            if not loan.done():
                self.links.callers = {peer: at for peer, at in self.links.callers.items() if peer != caller}
                raise LinkError(f"{caller} only dials out, and has not called again")
            yield loan.result().conversation
            has_completed = True
        finally:
            self._turns[caller].remove(loan)
            if not self._turns[caller]:
                del self._turns[caller]
            if not loan.cancel() and not loan.result().has_completed.done():
                loan.result().has_completed.set_result(has_completed)

    def find_waiting_request(self, caller: str) -> Callable[[Conversation], Awaitable[None]] | None:
        """Return a function that lends a caller's connection to a request that waits for it; None if none waits."""
        loan = next((loan for loan in self._turns.get(caller, ()) if not loan.done()), None)

        async def lend(conversation: Conversation) -> None:
            has_completed = asyncio.get_running_loop().create_future()
            if loan is None or loan.done():
                raise LinkError("the question has been withdrawn")
            loan.set_result(_Loan(conversation, has_completed))
            if not await has_completed:
                raise LinkError("the conversation has ended early")

        return None if loan is None else lend

    def raise_if_refused(self, head: Head) -> None:
        """Raise `LinkError` if a peer's reply is a refusal."""
        if "refused" in head:
            self._check_superseded(head.get("superseded"))
            raise LinkError(f"refused: {printable(head['refused'])}")

    # Answering

    async def answer(self, conversation: Conversation) -> None:
        """Answer one conversation that the other side has begun."""
        head, _ = await conversation.receive()
        refused = refusal(head, conversation.peer, self.layout, self.incarnations)
        if refused:
            self.links.record_error(printable(head.get("from")), f"it was refused: {refused['refused']}", "refused")
            await conversation.send(self.hello() | refused)
            return
        self.hear(head)
        if head["do"] == "status":
            await conversation.send(self.hello() | self.describe(asyncio.get_running_loop().time()))
        elif head["do"] in TREE_REQUESTS:
            await self._answer_fetch(conversation, head)
        elif answer := self.handlers.answer_to(head["do"]):
            await answer(conversation, head)
        else:
            await conversation.send(self.hello() | {"refused": f"{head['do']} is nothing that can be asked for"})

    async def _answer_fetch(self, conversation: Conversation, head: Head) -> None:
        """Send a peer the state or the parameters that it asks for."""

        def waiting() -> Head:
            """Return a keep-alive header, or a refusal if the training loop seems to have ended."""
            if self.is_idle(asyncio.get_running_loop().time()):
                return {"refused": f"its loop has not called `exchange` for {self.longest_pause:g} s"}
            return {"wait": True, "working": self.training.is_working or self.longest_pause > self.patience}

        def last() -> Head:
            """Return the header of the last piece, which tells how far the state has trained."""
            progress = {"steps": self.training.steps} | self.lineage.summary(self.clock.counts)
            return self.hello() | self.handlers.status() | progress

        await conversation.send(self.hello() | {"wait": True})
        await self.donor.give(conversation, head, waiting, last)

    # What all messages carry

    def hello(self) -> Head:
        """Return the header fields of every first message: this island's identity, model and sample counts."""
        return {
            "from": self.name,
            "incarnation": self.life.incarnation,
            "protocol": PROTOCOL,
            "model": self.layout.model,
            "base": self.layout.base,
            "label": self.label,
            "fingerprint": self.layout.fingerprint,
            "clock": self.clock.latest,
            "branch": self.lineage.branch,
            "weight": self.training.weight,
            **({"host": self.host} if self.host else {}),
            **self.handlers.hello(),
        }

    def hear(self, head: Head, expected: str | None = None) -> None:
        """Validate a peer's header, record its incarnation, label and sample counts, and pass it to the listeners."""
        name, incarnation, counts = head.get("from"), head.get("incarnation"), head.get("clock")
        if not is_name(name) or not is_incarnation(incarnation):
            raise LinkError("an answer that is not in this protocol")
        if why := weight_problem(head):
            raise LinkError(why)
        if expected not in (None, name):
            raise LinkError(f"{expected!r} was asked, and {printable(name)} has answered")
        if name == self.name:
            self._check_superseded(incarnation)
        if incarnation > self.incarnations.get(name, incarnation):
            self.links.reset_backoff(name)
        self.incarnations[name] = max(incarnation, self.incarnations.pop(name, 0))
        self.links.evict_oldest(self.incarnations)
        # Only a peer's first host describes its whole island. Its other hosts know only their own shards, so their
        # headers matter only to the host with the same index here.
        if not self.is_same_run(head) or head.get("host", 0) not in (0, self.host):
            return
        if is_label(head.get("label")):
            self.labels.pop(name, None)
            self.labels[name] = head["label"]
            self.links.evict_oldest(self.labels)
        # An island without a state must not merge: it might keep the sample counts of a run that then dies.
        if self.life.origin and isinstance(counts, dict) and self.lineage.is_related(head):
            self.clock.merge(counts)
        self.handlers.notify(head)

    def _check_superseded(self, incarnation: Any) -> None:
        """Mark this process as replaced if `incarnation` is newer than its own."""
        if is_incarnation(incarnation) and incarnation > self.life.incarnation:
            self.superseded_error = Superseded(
                f"a newer process has the name {self.name!r} (incarnation {incarnation}, this one is "
                f"{self.life.incarnation}): this one must end."
            )

    def describe(self, now: float) -> Head:
        """Return this island's status for peers and observers. Any thread may ask, also after `leave`."""
        age, impaired = now - self.training.called_at, self.links.impaired.copy()
        return {
            "steps": self.training.steps,
            **self.lineage.summary(self.clock.counts),
            "terms": self.terms,
            "total": self.clock.total,
            "publication": self.stats.publication,
            "age": round(age, 3) if math.isfinite(age) else None,
            "idle": self.is_idle(now),
            "ending": self.final.status,
            "origin": self.life.origin,
            "donor": self.is_donor(),
            "exchanged": self.stats.exchanged,
            "due": max(self.stats.due, self.stats.exchanged),  # peers may exchange before we know of them
            "distance": None,  # gossip overrides this through `handlers`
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
            "hosts": self.life.hosts,
            **self.handlers.status(),
        }
