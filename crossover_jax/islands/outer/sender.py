"""The sender's side of an outer step: it sends a segment's pseudo-gradient (its change), and stores the means.

Each part, or row, of the segment goes to its owner, the island that averages it. If the owner fails, the part goes to
the next island in `Peers.succession`. φ is the global parameters; the package's docstring defines the other terms.
"""

import asyncio
import collections
import dataclasses
import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.messages import Offer, Request
from crossover_jax.islands.outer.norms import Norms
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.replica import Part, Replica, Version
from crossover_jax.islands.outer.rounds import REFUSED, Change, Rounds
from crossover_jax.islands.outer.rows import Outgoing
from crossover_jax.islands.outer.shares import Shares
from crossover_jax.islands.outer.store import Encoded
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.transfer.handover import MAX_WORKING_PATIENCES

CHECKSUM_MODULUS = (
    1 << 16
)  # checksums are sent modulo this; a mismatch persists, so a later round finds one that is missed


class Snapshot(NamedTuple):
    """A segment's pseudo-gradients, which the devices may still be encoding."""

    encoded: Callable[[], list[Encoded]]  # waits for the devices, and returns each part's message
    outgoing: list[Outgoing | None]  # each part's scale and samples; None if it has nothing to send


@dataclasses.dataclass
class _Delivery:
    """A part on its way through one outer step."""

    part: Part
    name: str  # of this island
    change: Change | None = None
    receipt_tick: int = 0  # the tick of this island's last receipt in the φ from which `change` was computed
    asked: set[tuple[str, Any]] = dataclasses.field(default_factory=set)  # (owner, `request_key`) pairs tried

    @property
    def request_key(self) -> tuple[Version, str] | None:
        """The part's version and named owner. An island is asked again only once these have changed."""
        stamp = self.part.stamp
        return None if stamp is None else (stamp.version, stamp.owner)

    @property
    def valid_change(self) -> Change | None:
        """The pseudo-gradient; None if this island's last receipt has changed since, so that work could count twice."""
        state = self.part.state
        return (
            self.change
            if state is not None and state.ledger.last_receipt_tick(self.name) == self.receipt_tick
            else None
        )

    @property
    def is_counted(self) -> bool:
        """Whether an outer step has averaged this pseudo-gradient."""
        state = self.part.state
        receipt = None if state is None else state.ledger.receipts.get(self.name)
        return bool(receipt and self.change and receipt.tick == self.change.tick and not receipt.is_refused)


class Sender:
    """Takes part in each segment's outer step. While the training loop is busy, it only asks for the means."""

    def __init__(
        self,
        node: Node,
        peers: Peers,
        shares: Shares,
        norms: Norms,
        replica: Replica,
        updates: Updates,
        rounds: Rounds,
        message_bytes: int,
    ):
        self.num_faults = 0  # changes that were not finite
        self._node = node
        self._peers = peers
        self._shares = shares
        self._norms = norms
        self._replica = replica
        self._message_bytes = message_bytes
        self._updates = updates
        self._rounds = rounds
        self._distance: float | None = None  # the norm of the last pseudo-gradient that was sent
        node.handlers.add_to_status(lambda: {"distance": self._distance})

    async def send(self, tick: int, snapshot: Snapshot | None) -> None:
        """Send a due segment's pseudo-gradients to the islands that average them, and store the means."""
        node = self._node
        parts = self._replica.segments[tick % len(self._replica.segments)]
        rows = [_Delivery(part, node.name) for part in parts]
        if snapshot is not None:
            await self._load_changes(rows, tick, snapshot)
        with self._rounds.delivering(tick):
            await self._deliver(rows, tick)
        num_counted = sum(row.is_counted for row in rows)
        if num_counted:
            self._norms.accept(self._shares.median_norm, node.training.gradient_scale)
        self._norms.peak = max(self._norms.peak, self._shares.median_norm)
        node.stats.count_exchanged(num_counted)
        if snapshot is not None:
            pairs = zip(snapshot.outgoing, parts, strict=True)
            node.stats.count_due(sum(outgoing is not None or not part.is_current for outgoing, part in pairs))
            for part in parts:
                self._reinitialize_if_lost(part, tick)

    async def _load_changes(self, rows: list[_Delivery], tick: int, snapshot: Snapshot) -> None:
        """Copy a segment's encoded pseudo-gradients from the devices, check them, and record their norms."""
        node, every = self._node, len(self._replica.segments)
        changes: list[tuple[_Delivery, Outgoing, Encoded]] = []
        for row, outgoing, encoded in zip(rows, snapshot.outgoing, await node.blocking(snapshot.encoded), strict=True):
            if outgoing is not None and encoded.is_damaged:
                self._updates.drop_damaged(row.part)
            if outgoing is not None and row.part.is_current:
                row.part.checksums = {outgoing.base.stamp.version: encoded.checksum % CHECKSUM_MODULUS}
                changes.append((row, outgoing, encoded))
        if not all(math.isfinite(x.norm) for *_, x in changes):
            node.links.record_error(node.name, "its own change is not finite, and is not sent", REFUSED)
            self.num_faults += 1
            return
        if measured := [(outgoing.to_period, x) for _, outgoing, x in changes if outgoing.to_period]:
            change_square = sum((to_period * x.norm) ** 2 for to_period, x in measured)
            self._norms.measure(tick % every, change_square, sum(x.slow_norm**2 for _, x in measured))
            self._distance = self._norms.norm if math.isfinite(self._norms.norm) else None
        for row, outgoing, encoded in changes:
            self._updates.record_magnitude(encoded.largest)
            row.change = Change(encoded.message, tick, outgoing.samples, outgoing.work)
            row.receipt_tick = outgoing.base.ledger.last_receipt_tick(node.name)

    def _reinitialize_if_lost(self, part: Part, tick: int) -> None:
        """Initialize a part of the global parameters from the local ones, if no island has one as advanced.

        No other island has these values, so they get a hash that is unique to this island.
        """
        if part.state is None and not part.donor and not self._node.life.is_joining:
            digest = zlib.crc32(f"{self._node.name} {self._node.life.incarnation} {tick}".encode())
            part.restart(part.lacked.stamp._replace(digest=digest), part.lacked.ledger, body=None)

    # Finding the owner

    async def _deliver(self, rows: Sequence[_Delivery], tick: int) -> None:
        """Send each part to one owner after another, until it has its outer step, must be fetched, or none is left."""
        by_owner = collections.defaultdict(list)
        for row in rows:
            if owner := self._next_owner(row, tick):
                row.asked.add((owner, row.request_key))
                by_owner[owner].append(row)
            else:
                self._rounds.serve(row.part, tick)
        async with asyncio.TaskGroup() as group:
            has_room = self._node.name in by_owner and self._replica.fullness < 1
            for row in by_owner.pop(self._node.name, []):
                group.create_task(self._average_here(row, tick, has_room=has_room))
            for owner, its_rows in by_owner.items():
                group.create_task(self._average_at_peer(owner, its_rows, tick))

    def _next_owner(self, row: _Delivery, tick: int) -> str:
        """Return the next island to ask to average a part; empty if there is no need or nobody is left."""
        part = row.part
        if part.donor or self._node.life.is_joining or (part.stamp is not None and part.stamp.tick >= tick):
            return ""
        return next(
            (name for name in self._peers.succession(part, tick) if (name, row.request_key) not in row.asked), ""
        )

    async def _average_here(self, row: _Delivery, tick: int, *, has_room: bool) -> None:
        """Average a part on this island, and turn to the next owner if that gives no outer step."""
        if not has_room:  # the backlog is full, so release the waiting senders to try the next owner
            self._rounds.serve(row.part, tick)
        elif row.part.is_current:
            await self._rounds.close(row.part, tick, row.valid_change)
        await self._deliver([row], tick)

    async def _average_at_peer(self, owner: str, rows: list[_Delivery], tick: int) -> None:
        """Have a peer average these parts, and turn to the next owner for those that get no outer step."""
        try:
            await self._request_means(owner, rows, tick)
        except LinkError as error:
            self._peers.give_up(owner)
            self._node.record_failure(owner, error)
        await self._deliver(rows, tick)

    async def _request_means(self, owner: str, rows: list[_Delivery], tick: int) -> None:
        """Send pseudo-gradients to one peer, and store the means that it answers with. Raises `LinkError`."""
        node, size, now = self._node, self._message_bytes, asyncio.get_running_loop().time
        changes = [row.valid_change for row in rows]
        offers = [
            Offer(row.part.row, row.part.stamp, *((change.samples, change.work) if change else (0, None)))
            for row, change in zip(rows, changes, strict=True)
        ]
        request, body = Request(tick, offers), [change.message for change in changes if change]
        until = now() + MAX_WORKING_PATIENCES * node.longest_pause
        with node.links.time_transfer(owner, len(body) * size, now):
            async with node.ask(owner, "outer", body=body, request=request) as (conversation, head):
                while "wait" in head and now() < until:
                    head, _ = await conversation.receive()
                    node.hear(head, owner)
                if "replies" not in head:
                    raise LinkError("it has not answered with a mean")
                _, means = await conversation.receive(sum(size * (row.part.means.maxlen or 0) for row in rows))
                node.links.count_packets(owner, conversation.packets())
        replies = messages.parse_replies(head["replies"], [offer.stamp for offer in offers], means, size)
        await self._updates.take_replies({row.part: reply for row, reply in zip(rows, replies, strict=True)}, owner)
        node.links.record_success(owner)
