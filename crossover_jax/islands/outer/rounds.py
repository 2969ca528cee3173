"""The owner's side of an outer step: collect the changes of a part, and close its round with their mean."""

import asyncio
import contextlib
import dataclasses
import math
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.arithmetic import Arithmetic, Change
from crossover_jax.islands.outer.messages import Offer, Reply, Request
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.replica import Part, Replica, State, Version, version_of
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.outer.updates import Updates


@dataclasses.dataclass
class _Round:
    """It holds one change of each sender, and only while that sender waits."""

    version: Version
    tick: int
    changes: dict[str, Change | None] = dataclasses.field(default_factory=dict)  # None: it only wants the mean
    counted: set[str] = dataclasses.field(default_factory=set)
    has_ended: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class Closed(NamedTuple):
    """What the owner keeps of a round."""

    is_counted: bool  # its own change
    error: Arrays | None = None  # what it must add to its next change, so that the mean's rounding is made up for


class Rounds:
    """Any island answers a change with the mean, once it has that. Only one that has asked itself closes the round.

    So an island that is asked in the place of an owner that still lives passes that owner's mean on.
    `remind` compares a part with a peer's, and `keep_alive` are the seconds between two words to a sender that waits.
    """

    def __init__(
        self,
        node: Node,
        peers: Peers,
        replica: Replica,
        arithmetic: Arithmetic,
        updates: Updates,
        *,
        remind: Callable[[str, Part], None],
        keep_alive: float,
    ):
        self._node = node
        self._peers = peers
        self._replica = replica
        self._arithmetic = arithmetic
        self._updates = updates
        self._remind = remind
        self._keep_alive = keep_alive
        self._rounds: dict[Part, _Round] = {}
        self._began: dict[int, tuple[int, float]] = {}  # by segment: this island's last tick, and the time of it

    def begin(self, segment: int, tick: int) -> None:
        """This island's own change is ready."""
        self._began[segment] = tick, asyncio.get_running_loop().time()

    def serve(self, part: Part, tick: int) -> None:
        """Answer all who ask for this tick of a part: this island has its mean, or will not get it."""
        part.served_tick = max(part.served_tick, tick)
        if part in self._rounds and (self._rounds[part].tick <= tick or self._rounds[part].version != part.version):
            self._end(part)

    def excuse(self, peer: str, part: Part, served_tick: int) -> None:
        """Do not wait for a peer that has done what it could in this round."""
        if part in self._rounds and served_tick >= self._rounds[part].tick:
            self._rounds[part].changes.setdefault(peer, None)

    def _end(self, part: Part) -> None:
        if (round := self._rounds.pop(part, None)) is not None:
            round.changes.clear()
            round.has_ended.set()

    # Closing

    async def close(self, part: Part, tick: int, change: Change | None) -> Closed:
        """Wait for the peers' changes of a current part, and take the outer step on those that have come."""
        node, state = self._node, part.state
        assert state is not None
        round = self._enter(part, state.stamp.version, tick, node.name, change)
        await self._gather(part, round)
        closed = Closed(is_counted=False)
        if self._is_open(part, round):
            closed = await self._average(part, state, round)
        if self._rounds.get(part) is round:
            self._end(part)
        return closed

    def _enter(self, part: Part, version: Version, tick: int, sender: str, change: Change | None) -> _Round:
        if part in self._rounds and self._rounds[part].version != version:
            self._end(part)
        round = self._rounds.setdefault(part, _Round(version, tick))
        round.tick = max(round.tick, tick)
        round.changes[sender] = change
        self._peers.notify()
        return round

    def _is_open(self, part: Part, round: _Round) -> bool:
        return part.is_current and part.version == round.version and not round.has_ended.is_set()

    async def _gather(self, part: Part, round: _Round) -> None:
        now, peers = asyncio.get_running_loop().time, self._peers
        began, awaited = now(), peers.ready
        # A silent peer may not have heard that the segment is due, or may have a state that names another owner.
        has_missed_a_round = round.version[0] < round.tick - len(self._replica.segments)
        remind_at = began if has_missed_a_round else began + self._node.interval
        while (awaited := awaited.intersection(peers.ready).difference(round.changes)) and self._is_open(part, round):
            silent = [peer for peer in sorted(awaited) if not peers.is_sending(peer, part.segment)]
            left = {peer: began + peers.allowance(peer) - now() for peer in silent}
            overdue = [peer for peer, seconds in left.items() if seconds < 1e-3]
            for peer in overdue:
                peers.hear(peer, is_ready=False)
                self._node.links.counts["changes that missed their deadline"] += 1
            if remind_at - now() < 1e-3:
                remind_at = math.inf
                for peer in silent:
                    self._remind(peer, part)
            elif not overdue:
                await peers.news(min([self._keep_alive, remind_at - now(), *left.values()]))

    async def _average(self, part: Part, state: State, round: _Round) -> Closed:
        node = self._node
        sent = {sender: change for sender, change in sorted(round.changes.items()) if change is not None}
        average, counted = None, {}
        if sent:
            average = await node.blocking(self._arithmetic.average, list(sent.values()), state.values.slow, part.row)
            counted = {sender: sent[sender] for sender, ok in zip(sent, average.is_accepted, strict=True) if ok}
        for sender in sorted(sent.keys() - counted.keys()):
            why = f"its change was left out, because its norm {sent[sender].norm:.3g} is far above the others'"
            node.links.keep_error(sender, why, "changes that were refused")
        stamp = state.stamp._replace(
            tick=round.tick,
            work=state.stamp.work + math.fsum(change.delivered for change in counted.values()),
            owner=self._peers.next_owner(part, round.tick, len(self._replica.segments[0])),
        )
        if not await self._updates.step(part, state, average.message if average and counted else None, stamp):
            return Closed(is_counted=False)
        round.counted = set(counted)
        if average is None or not counted or not self._arithmetic.has_error:
            return Closed(node.name in counted)
        # A light owner would need a large factor, which its weight may no longer undo by the next round.
        factor = min(sum(change.weight for change in counted.values()) / node.weight, len(counted))
        return Closed(node.name in counted, [factor * error for error in average.error])

    # Answering

    async def answer(self, conversation: Conversation, head: Head) -> None:
        """Answer a sender's rows of a segment with the means that it lacks."""
        node, sender = self._node, head["from"]
        try:
            request = messages.request_in(head, len(self._replica.segments[0]))
            async with self._kept_alive(conversation):
                replies = await self._replies(request, sender, await self._receive(conversation, head, request))
        except LinkError as error:
            self._peers.give_up(sender)
            node.links.keep_error(sender, f"it was refused: {error}", "refused")
            await conversation.send(node.hello() | {"refused": str(error)})
            raise
        await conversation.send(node.hello() | {"replies": [reply.as_json() for reply in replies]})
        await conversation.send({}, *(message for reply in replies for message in reply.messages))

    @contextlib.asynccontextmanager
    async def _kept_alive(self, conversation: Conversation) -> AsyncIterator[None]:
        """Say every now and then that the answer will come."""

        async def keep_alive() -> None:
            with contextlib.suppress(LinkError):
                while True:
                    await asyncio.sleep(self._keep_alive)
                    await conversation.send(self._node.hello() | {"wait": True})

        task = asyncio.create_task(keep_alive())
        try:
            yield
        finally:
            task.cancel()

    async def _replies(self, request: Request, sender: str, changes: dict[int, Change]) -> list[Reply]:
        parts = self._replica.segments[request.tick % len(self._replica.segments)]
        rounds = [self._offered(parts[x.row], x, request.tick, sender, changes.get(x.row)) for x in request.offers]
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * self._node.longest_pause):
                    for round in filter(None, rounds):
                        await round.has_ended.wait()
        finally:
            for round in filter(None, rounds):
                round.changes.pop(sender, None)  # it sends that change to somebody else
        return [
            messages.reply_to(parts[offer.row], offer.stamp, is_counted=round is not None and sender in round.counted)
            for offer, round in zip(request.offers, rounds, strict=True)
        ]

    async def _receive(self, conversation: Conversation, head: Head, request: Request) -> dict[int, Change]:
        segment = request.tick % len(self._replica.segments)
        tick, began = self._began.get(segment, (None, 0.0))
        lateness = asyncio.get_running_loop().time() - began if tick == request.tick else 0.0
        size = self._arithmetic.message_bytes
        with self._peers.sending(head["from"], segment, lateness):
            count = sum(offer.has_change for offer in request.offers)
            body = (await conversation.receive(count * size))[1] if count else bytearray()
            changes = messages.changes_in(request, body, size)
            await self._updates.check_sizes("a change", list(changes.items()))
        weight = head.get("weight", 1)
        return {row: Change(message, weight, request.norm, request.delivered) for row, message in changes.items()}

    def _offered(self, part: Part, offer: Offer, tick: int, sender: str, change: Change | None) -> _Round | None:
        """The round that a row enters. There is none if it is late, or began from another state than this island's."""
        self._replica.compare(part, offer.stamp, sender)
        if not part.is_current:  # the sender goes to a successor, and so must all others
            self.serve(part, tick)
        theirs = version_of(offer.stamp)
        if theirs is not None and theirs == part.version:
            is_open = part.is_current and tick > max(theirs[0], part.served_tick)
            return self._enter(part, theirs, tick, sender, change) if is_open else None
        if part.is_current and not part.means_since(theirs):
            self._peers.hear(sender, is_ready=False)  # it will fetch the part
        self._peers.notify()
        return None
