"""The owner's side of an outer step: it collects the islands' pseudo-gradients of a part, and averages them.

A round is one such collection, and a change is a pseudo-gradient. `answer` adds a peer's change to the round, and
replies when the round ends. `close` adds this island's change, waits for the others, and computes the mean. The
package's docstring defines part, row, tick and stamp.
"""

import asyncio
import contextlib
import dataclasses
import math
from collections.abc import AsyncIterator, Callable, Iterator
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.averaging import Average, Averaging
from crossover_jax.islands.outer.ledger import Ledger, Receipt, Work, round_for_header, weighted_sum
from crossover_jax.islands.outer.messages import Offer, Reply, Request
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.replica import Mean, Part, Replica, State, Version, digest_after
from crossover_jax.islands.outer.shares import Shares
from crossover_jax.islands.outer.updates import Updates

REFUSED = "changes that were refused"
MISSED = "changes that missed their deadline"
TIMED_PERIODS = 4  # lateness of up to this number of periods is measured, and extends the sender's deadline


class Change(NamedTuple):
    """One island's encoded pseudo-gradient of one part."""

    message: np.ndarray
    tick: int
    samples: float
    work: Work  # added to the ledger, times the sender's share of the mean
    is_absurd: bool = False  # not finite, or far larger than the parameters


@dataclasses.dataclass
class _Round:
    """The pseudo-gradients collected for one outer step of a part: one of each sender, while that sender waits."""

    version: Version
    tick: int
    # By sender; None for a sender that only wants the mean.
    changes: dict[str, Change | None] = dataclasses.field(default_factory=dict)
    has_ended: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class Rounds:
    """Collects the islands' pseudo-gradients of each part, averages them, and answers with the mean.

    Any island replies with the mean once it has one, but only an island that has chosen itself as the owner computes
    it. So a fallback that is asked while the real owner is alive just forwards that owner's mean.

    `remind` starts a comparison of a part's version with a peer. `keep_alive` is the seconds between keep-alive
    messages to a waiting sender.

    So an island that is asked in the place of an owner that still lives passes that owner's mean on.
    `remind` compares a part with a peer's, and `keep_alive` are the seconds between two words to a sender that waits.
    """

    def __init__(
        self,
        node: Node,
        peers: Peers,
        shares: Shares,
        replica: Replica,
        averaging: Averaging,
        updates: Updates,
        *,
        remind: Callable[[str, Part], None],
        keep_alive: float,
    ):
        self._node = node
        self._peers = peers
        self._shares = shares
        self._replica = replica
        self._averaging = averaging
        self._updates = updates
        self._remind = remind
        self._keep_alive = keep_alive
        self._rounds: dict[Part, _Round] = {}
        self._began: dict[int, float] = {}  # by tick: when this island's own change was ready
        self._delivering: set[int] = set()  # segments whose pseudo-gradient this island is sending

    @contextlib.contextmanager
    def delivering(self, tick: int) -> Iterator[None]:
        """Mark this island's pseudo-gradient as in flight during the `with` block, and note when it was ready."""
        every = len(self._replica.segments)
        self._began[tick] = asyncio.get_running_loop().time()
        if len(self._began) > TIMED_PERIODS * every:
            del self._began[next(iter(self._began))]
        self._delivering.add(tick % every)
        try:
            yield
        finally:
            self._delivering.discard(tick % every)

    def serve(self, part: Part, tick: int) -> None:
        """Release the peers that wait for a part's outer step at `tick`: this island has its mean, or will get none."""
        part.served_tick = max(part.served_tick, tick)
        if part in self._rounds and (self._rounds[part].tick <= tick or self._rounds[part].version != part.version):
            self._end(part)

    def is_gathering(self, part: Part) -> bool:
        """Return whether pseudo-gradients are being collected for this part."""
        return part in self._rounds

    def excuse(self, peer: str, part: Part, served_tick: int) -> None:
        """Stop waiting for the pseudo-gradient of a peer that is already past this round."""
        if part in self._rounds and served_tick >= self._rounds[part].tick:
            self._rounds[part].changes.setdefault(peer, None)

    def _end(self, part: Part) -> None:
        """Discard a part's open round, and wake the senders that wait for it."""
        if (round := self._rounds.pop(part, None)) is not None:
            round.changes.clear()
            round.has_ended.set()

    # Closing

    async def close(self, part: Part, tick: int, change: Change | None) -> None:
        """Wait for the peers' pseudo-gradients of a current part, and take the outer step on those that have come."""
        node, state = self._node, part.state
        assert state is not None
        round = self._add_to_round(part, state.stamp.version, tick, node.name, change)
        await self._gather(part, round)
        if self._is_open(part, round):
            await self._average(part, state, round)
        if self._rounds.get(part) is round:
            self._end(part)

    def _add_to_round(self, part: Part, version: Version, tick: int, sender: str, change: Change | None) -> _Round:
        """Add a sender's pseudo-gradient to the round for this version of a part, which is opened if necessary."""
        if part in self._rounds and self._rounds[part].version != version:
            self._end(part)
        round = self._rounds.setdefault(part, _Round(version, tick))
        round.tick = max(round.tick, tick)
        round.changes[sender] = change
        self._peers.notify()
        return round

    def _is_open(self, part: Part, round: _Round) -> bool:
        """Return whether a round has not ended, and still applies to the part's current version."""
        return part.is_current and part.version == round.version and not round.has_ended.is_set()

    async def _gather(self, part: Part, round: _Round) -> None:
        """Wait until each peer has sent its pseudo-gradient or missed its deadline, and none still fetches the part.

        A peer whose pseudo-gradient has begun to arrive has no deadline.
        """
        now, peers, segment = asyncio.get_running_loop().time, self._peers, part.segment
        began, awaited, fetching = now(), peers.awaited(segment), peers.fetching(segment)
        # A silent peer may not know that the segment is due, have a state that names another owner, or be dead.
        has_missed_a_round = round.version[0] < round.tick - len(self._replica.segments)
        remind_at = began if has_missed_a_round else began + self._node.stats.interval
        while self._is_open(part, round):
            awaited = awaited.intersection(peers.awaited(segment)).difference(round.changes)
            fetching &= peers.fetching(segment)
            if not awaited and not fetching:
                return
            silent = [peer for peer in sorted(awaited) if not peers.is_sending(peer, segment)]
            seconds_left = {peer: began + peers.seconds_to_wait(peer) - now() for peer in silent}
            overdue = [peer for peer, seconds in seconds_left.items() if seconds < 1e-3]
            for peer in overdue:
                peers.miss_deadline(peer)
                self._node.links.counts[MISSED] += 1
            if remind_at - now() < 1e-3:
                remind_at = now() + max(self._node.stats.interval, 2 * self._keep_alive)
                for peer in (*silent, *sorted(fetching)):
                    self._remind(peer, part)
            elif not overdue:
                await peers.wait_for_change(min([self._keep_alive, remind_at - now(), *seconds_left.values()]))

    async def _average(self, part: Part, state: State, round: _Round) -> None:
        """Average a round's accepted pseudo-gradients, queue the outer step, and name the part's next owner."""
        node = self._node
        sent = {sender: change for sender, change in sorted(round.changes.items()) if change is not None}
        counted = {sender: change for sender, change in sent.items() if not self._refuses(sender, change)}
        shares = self._shares.in_mean(counted)
        message = residual = None
        digest = state.stamp.digest
        if counted:
            (message, residual), digest = await node.blocking(self._compute_mean, part.row, digest, counted, shares)
        work = weighted_sum((shares[sender], change.work) for sender, change in counted.items())
        ledger = Ledger(
            {name: round_for_header(samples) for name, samples in work.items()},
            {
                name: Receipt(x.tick, self._shares.last_known_weight(name), name not in counted)
                for name, x in sent.items()
            },
        )
        segments = self._replica.segments
        stamp = state.stamp._replace(
            tick=round.tick,
            digest=digest,
            work=float(f"{state.stamp.work + math.fsum(change.samples for change in counted.values()):.12g}"),
            owner=self._peers.next_owner(part, round.tick // len(segments), len(segments[0])),
        )
        parent = state.stamp.version
        if part.version == parent and part.is_current:
            part.advance([Mean(parent, stamp.version, message, ledger, part.checksums.get(parent), residual)], stamp)

    def _compute_mean(
        self, row: int, digest: int, changes: dict[str, Change], shares: dict[str, float]
    ) -> tuple[Average, int]:
        """Return the encoded weighted mean of the pseudo-gradients, and the part's new hash.

        The mean's quantization error goes into the owner's error feedback, and so into its next pseudo-gradient.
        """
        # The error is divided by the owner's share, by which the next mean multiplies it. The factor is capped, because
        # a small share may have grown by then.
        factor = min(1 / shares.get(self._node.name, 1.0), len(changes))
        messages = [change.message for change in changes.values()]
        average = self._averaging.average(messages, list(shares.values()), row, factor)
        return average, digest_after(digest, average.message)

    def _refuses(self, sender: str, change: Change) -> bool:
        """Return whether a pseudo-gradient is left out of the mean as invalid or as an outlier, which is logged."""
        if change.is_absurd:  # `_receive` has already logged it
            return True
        is_outlier = self._shares.is_outlier(sender)
        if is_outlier:
            why = "its change was left out, because its norm is far above the others' and its own earlier ones"
            self._node.links.record_error(sender, why, REFUSED)
        return is_outlier

    # Answering

    async def answer(self, conversation: Conversation, head: Head) -> None:
        """Receive a peer's pseudo-gradients of a segment, and answer with the means that it lacks."""
        node, sender = self._node, head["from"]
        try:
            request = messages.parse_request(head, len(self._replica.segments[0]))
            async with self._send_keep_alives(conversation):
                replies = await self._wait_for_replies(
                    request, sender, await self._receive(conversation, head, request)
                )
        except LinkError as error:
            self._peers.give_up(sender)
            node.links.record_error(sender, f"it was refused: {error}", "refused")
            await conversation.send(node.hello() | {"refused": str(error)})
            raise
        await conversation.send(node.hello() | {"replies": [reply.as_json() for reply in replies]})
        await conversation.send({}, *(message for reply in replies for message in reply.messages))

    @contextlib.asynccontextmanager
    async def _send_keep_alives(self, conversation: Conversation) -> AsyncIterator[None]:
        """Tell the peer regularly, during the `with` block, that the answer will come."""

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

    async def _wait_for_replies(self, request: Request, sender: str, changes: dict[int, Change]) -> list[Reply]:
        """Add a sender's pseudo-gradients to their rounds, wait for these to end, and return the replies."""
        segment = request.tick % len(self._replica.segments)
        parts = self._replica.segments[segment]
        rounds = [self._admit(parts[x.row], x, request.tick, sender, changes.get(x.row)) for x in request.offers]
        rounds = list(filter(None, rounds))
        try:
            # Ignore the timeout while this island's own change is in flight, since that transfer has its own deadlines.
            # A sender that was sent away now would average elsewhere, and the global parameters would diverge.
            while not await self._wait_for_rounds(rounds) and segment in self._delivering:
                pass
        finally:
            for round in rounds:
                round.changes.pop(sender, None)  # the sender may now take this change to another owner
        return [messages.reply_to(parts[offer.row], offer.stamp) for offer in request.offers]

    async def _wait_for_rounds(self, rounds: list[_Round]) -> bool:
        """Wait for these rounds to end, and return False after a timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._node.longest_pause):
                for round in rounds:
                    await round.has_ended.wait()
                return True
        return False

    async def _receive(self, conversation: Conversation, head: Head, request: Request) -> dict[int, Change]:
        """Receive a request's pseudo-gradients, and flag them if they are not finite or far too large."""
        sender, size, now = head["from"], self._averaging.message_bytes, asyncio.get_running_loop().time()
        offers = [offer for offer in request.offers if offer.work is not None]
        lateness = now - self._began.get(request.tick, now)
        with self._peers.sending(sender, request.tick % len(self._replica.segments), lateness):
            body = (await conversation.receive(len(offers) * size))[1] if offers else bytearray()
            sent = messages.parse_changes(request, body, size)
            # Leave invalid values out of the mean, but keep answering their sender. Otherwise it would average them
            # itself, and corrupt its global parameters.
            if why := await self._updates.find_invalid_values("a change", list(sent.items())):
                self._node.links.record_error(sender, why, REFUSED)
        return {x.row: Change(sent[x.row], request.tick, x.samples, x.work or {}, bool(why)) for x in offers}

    def _admit(self, part: Part, offer: Offer, tick: int, sender: str, change: Change | None) -> _Round | None:
        """Add a peer's pseudo-gradient to its round and return that; None if it is late or for another version."""
        part.compare(offer.stamp, sender)
        if not part.is_current:  # this island cannot average the part, so all senders must try the next owner
            self.serve(part, tick)
        ours, theirs = part.stamp, offer.stamp
        # Islands that take each other for the owner would wait for ever. The answer tells the sender whom to ask.
        if ours is not None and theirs is not None and (ours.version, ours.owner) == (theirs.version, theirs.owner):
            is_open = part.is_current and tick > max(theirs.tick, part.served_tick)
            return self._add_to_round(part, theirs.version, tick, sender, change) if is_open else None
        self._peers.notify()
        return None
