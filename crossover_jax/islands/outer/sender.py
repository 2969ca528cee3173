"""The sender's side of an outer step: bring the change of a segment to the owners of its rows, and take their means."""

import asyncio
import collections
import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.arithmetic import Arithmetic, Change, Encoded
from crossover_jax.islands.outer.ledger import Ledger
from crossover_jax.islands.outer.messages import Offer, Request
from crossover_jax.islands.outer.norms import Norms
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.replica import Part, Replica, Version
from crossover_jax.islands.outer.rounds import REFUSED, Rounds
from crossover_jax.islands.outer.rows import Outgoing
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.outer.shares import Shares
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.transfer.handover import WORKING


@dataclasses.dataclass
class Snapshot:
    """A segment of θ."""

    arrays: Sequence[Any]  # on the devices, until a row is needed
    outgoing: list[Outgoing | None] = dataclasses.field(default_factory=list)  # of each row

    def row(self, row: int) -> Arrays:
        self.arrays = arrays = list(map(np.asarray, self.arrays))
        return [array[row] for array in arrays]


@dataclasses.dataclass
class _Row:
    """A part on its way through one outer step."""

    part: Part
    name: str  # of this island
    change: Change | None = None
    receipt_tick: int = 0  # of the φ from which `change` began
    error: Arrays | None = None  # what the change leaves out
    mean_error: Arrays | None = None  # what the mean leaves out, if this island has owned it
    asked: set[tuple[str, Any]] = dataclasses.field(default_factory=set)

    @property
    def question(self) -> tuple[Version, str] | None:
        """An island is asked again once the part's version or its named owner is another."""
        stamp = self.part.stamp
        return None if stamp is None else (stamp.version, stamp.owner)

    @property
    def valid_change(self) -> Change | None:
        """φ may have moved meanwhile, but not by this island's work: that would count twice."""
        state = self.part.state
        return self.change if state is not None and state.ledger.tick_of(self.name) == self.receipt_tick else None

    def keep_error(self) -> bool:
        """Returns whether the change was counted. If it was not even refused, θ still has it."""
        part = self.part
        receipt = None if part.state is None else part.state.ledger.receipts.get(self.name)
        is_counted = False
        if receipt and self.change and receipt.tick == self.change.tick:
            is_counted = not receipt.is_refused
            part.error = self.error if is_counted else None
        if self.mean_error is not None:
            part.error = list(map(np.add, part.error, self.mean_error)) if part.error else self.mean_error
        return is_counted


class Sender:
    """Takes part in the outer step of each segment, with a change or, if the training loop has none, without."""

    def __init__(
        self,
        node: Node,
        peers: Peers,
        shares: Shares,
        norms: Norms,
        replica: Replica,
        arithmetic: Arithmetic,
        updates: Updates,
        rounds: Rounds,
    ):
        self.num_faults = 0  # changes that were not finite
        self._node = node
        self._peers = peers
        self._shares = shares
        self._norms = norms
        self._replica = replica
        self._arithmetic = arithmetic
        self._updates = updates
        self._rounds = rounds

    async def send(self, tick: int, snapshot: Snapshot | None) -> None:
        node = self._node
        parts = self._replica.segments[tick % len(self._replica.segments)]
        rows = [_Row(part, node.name) for part in parts]
        await self._updates.verify(parts)
        if snapshot is not None:
            await self._encode(rows, tick, snapshot)
        with self._rounds.delivering(tick):
            await self._deliver(rows, tick)
        num_counted = sum(row.keep_error() for row in rows)
        if num_counted:
            self._norms.accept(self._shares.median_norm)
        self._norms.peak = max(self._norms.peak, self._shares.median_norm)
        node.exchanged += num_counted
        if snapshot is not None:
            node.due += sum(x is not None or not y.is_current for x, y in zip(snapshot.outgoing, parts, strict=True))
            for part in parts:
                await self._begin_anew(part, snapshot)

    async def _encode(self, rows: list[_Row], tick: int, snapshot: Snapshot) -> None:
        node, every = self._node, len(self._replica.segments)
        encoded = await node.blocking(self._encoded, rows, snapshot)
        if not all(math.isfinite(x.norm) for *_, x in encoded):
            node.links.keep_error(node.name, "its own change is not finite, and is not sent", REFUSED)
            self.num_faults += 1
            return
        if measured := [(outgoing.to_period, x) for _, outgoing, x in encoded if outgoing.to_period]:
            change_square = sum((to_period * float(x.norm)) ** 2 for to_period, x in measured)
            self._norms.measure(tick % every, change_square, sum(float(x.slow_norm) ** 2 for _, x in measured))
            node.distance = self._norms.norm
        for row, outgoing, (message, error, *_, largest) in encoded:
            self._updates.largest = max(self._updates.largest, float(largest))
            row.change = Change(message, tick, outgoing.samples, outgoing.work)
            row.receipt_tick = outgoing.base.ledger.tick_of(node.name)
            row.error = error if self._arithmetic.has_error else None

    def _encoded(self, rows: list[_Row], snapshot: Snapshot) -> list[tuple[_Row, Outgoing, Encoded]]:
        encoded = []
        for row, outgoing in zip(rows, snapshot.outgoing, strict=True):
            part = row.part
            if outgoing is not None and part.is_current:
                slow, fast = outgoing.base.values.slow, snapshot.row(part.row)
                encoded.append(
                    (row, outgoing, self._arithmetic.encode(slow, fast, outgoing.scale, part.error, part.row))
                )
        return encoded

    async def _begin_anew(self, part: Part, snapshot: Snapshot) -> None:
        """Let φ begin as θ, if nobody has it."""
        if part.state is None and not part.donor:
            fast = await self._node.blocking(snapshot.row, part.row)
            state = await self._node.blocking(self._updates.first_state, fast, Ledger({}, {}))
            if part.state is None and not part.donor and not any(np.isnan(array).any() for array in fast):
                part.replace(state)

    # Finding the owner

    async def _deliver(self, rows: Sequence[_Row], tick: int) -> None:
        """Ask for each row until it has taken the outer step of `tick`, must be fetched, or nobody is left to ask."""
        by_owner = collections.defaultdict(list)
        for row in rows:
            if owner := self._next_owner(row, tick):
                row.asked.add((owner, row.question))
                by_owner[owner].append(row)
            else:
                self._rounds.serve(row.part, tick)
        async with asyncio.TaskGroup() as group:
            for row in by_owner.pop(self._node.name, []):
                group.create_task(self._close(row, tick))
            for owner, its_rows in by_owner.items():
                group.create_task(self._ask(owner, its_rows, tick))

    def _next_owner(self, row: _Row, tick: int) -> str:
        part = row.part
        if part.donor or self._node.is_joining or (part.stamp is not None and part.stamp.tick >= tick):
            return ""
        return next((name for name in self._peers.succession(part, tick) if (name, row.question) not in row.asked), "")

    async def _close(self, row: _Row, tick: int) -> None:
        if row.part.is_current:
            row.mean_error = await self._rounds.close(row.part, tick, row.valid_change)
        await self._deliver([row], tick)

    async def _ask(self, owner: str, rows: list[_Row], tick: int) -> None:
        try:
            await self._converse(owner, rows, tick)
        except LinkError as error:
            self._peers.give_up(owner)
            self._node.failed(owner, error)
        await self._deliver(rows, tick)

    async def _converse(self, owner: str, rows: list[_Row], tick: int) -> None:
        node, size, now = self._node, self._arithmetic.message_bytes, asyncio.get_running_loop().time
        changes = [row.valid_change for row in rows]
        offers = [
            Offer(row.part.row, row.part.stamp, *((change.samples, change.work) if change else (0, None)))
            for row, change in zip(rows, changes, strict=True)
        ]
        request, body = Request(tick, offers), [change.message for change in changes if change]
        until = now() + WORKING * node.longest_pause
        with node.links.carrying(owner, len(body) * size, now):
            async with node.ask(owner, "outer", body=body, request=request) as (conversation, head):
                while "wait" in head and now() < until:
                    head, _ = await conversation.receive()
                    node.hear(head, owner)
                if "replies" not in head:
                    raise LinkError("it has not answered with a mean")
                _, means = await conversation.receive(sum(size * (row.part.means.maxlen or 0) for row in rows))
                node.links.count_packets(owner, conversation.packets())
        replies = messages.replies_in(head["replies"], [offer.stamp for offer in offers], means, size)
        await self._updates.take_replies({row.part: reply for row, reply in zip(rows, replies, strict=True)}, owner)
        node.links.works(owner)
