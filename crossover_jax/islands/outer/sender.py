"""The sender's side of an outer step: bring the change of a segment to the owners of its rows, and take their means."""

import asyncio
import collections
import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.arithmetic import Arithmetic, Change, Encoded
from crossover_jax.islands.outer.messages import Offer, Request
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.replica import Part, Replica, Version
from crossover_jax.islands.outer.rounds import Rounds
from crossover_jax.islands.outer.schedule import Departure
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.transfer.handover import WORKING


@dataclasses.dataclass
class Snapshot:
    """A segment of θ."""

    rows: Sequence[Any]  # on the devices, until they are encoded
    versions: list[Version | None]  # of the φ from which each row has trained


@dataclasses.dataclass
class _Row:
    """A part on its way through one outer step."""

    part: Part
    base: Version | None = None  # from which `change` began
    change: Change | None = None
    error: Arrays | None = None  # what the change leaves out
    mean_error: Arrays | None = None  # what the mean leaves out, if this island has owned it
    fast: Arrays | None = None  # θ, only if this island lacks φ
    is_counted: bool = False
    asked: set[tuple[str, Version | None]] = dataclasses.field(default_factory=set)

    @property
    def valid_change(self) -> Change | None:
        return self.change if self.base == self.part.version else None


class Sender:
    """Takes part in the outer step of each segment, with a change or, if the training loop has none, without."""

    def __init__(
        self, node: Node, peers: Peers, replica: Replica, arithmetic: Arithmetic, updates: Updates, rounds: Rounds
    ):
        self._node = node
        self._peers = peers
        self._replica = replica
        self._arithmetic = arithmetic
        self._updates = updates
        self._rounds = rounds
        self._squares = np.zeros(len(replica.segments))  # of each segment's last change

    async def send(self, departure: Departure, snapshot: Snapshot | None) -> None:
        node = self._node
        segment = departure.tick % len(self._replica.segments)
        parts = self._replica.segments[segment]
        rows = [_Row(part) for part in parts]
        await self._updates.verify(parts)
        if snapshot is not None:
            await self._encode(rows, departure, snapshot)
        self._rounds.begin(segment, departure.tick)
        await self._deliver(rows, departure.tick)
        for row in rows:
            _keep_error(row)
            if row.fast is not None:
                await self._begin_anew(row.part, row.fast)
        node.due += len(rows) if snapshot is not None else 0
        node.exchanged += sum(row.is_counted for row in rows)

    async def _encode(self, rows: list[_Row], departure: Departure, snapshot: Snapshot) -> None:
        node = self._node
        encoded = await node.blocking(self._encoded, rows, snapshot)
        self._updates.largest = max([self._updates.largest, *(float(x.largest) for _, x in encoded)])
        norm = math.hypot(*(float(x.norm) for _, x in encoded))
        if not math.isfinite(norm):
            why = "its own change is not finite, and is not sent"
            node.links.keep_error(node.name, why, "changes that were refused")
            return
        self._squares[rows[0].part.segment] = norm**2
        node.distance = math.sqrt(self._squares.sum())
        norm = float(f"{min(norm * math.sqrt(len(self._squares) / departure.steps), 1e18):.3g}")
        for row, (message, error, _, _) in encoded:
            row.change = Change(message, node.weight, norm, departure.delivered)
            row.error = error if self._arithmetic.has_error else None

    def _encoded(self, rows: list[_Row], snapshot: Snapshot) -> list[tuple[_Row, Encoded]]:
        """The changes of those rows that have trained from the present φ. They take over its error feedback."""
        segment, snapshot.rows = [np.asarray(array) for array in snapshot.rows], ()
        encoded = []
        for row, version in zip(rows, snapshot.versions, strict=True):
            part, state = row.part, row.part.state
            fast = [array[part.row] for array in segment]
            if state is None and not part.donor:
                row.fast = fast
            elif state is not None and not part.donor and state.stamp.version == version:
                encoded.append((row, self._arithmetic.encode(state.values.slow, fast, part.error, part.row)))
                row.base, part.error = version, None
        return encoded

    async def _begin_anew(self, part: Part, fast: Arrays) -> None:
        """Let φ begin as θ, if nobody has it."""
        if part.state is None and not part.donor and not any(np.isnan(array).any() for array in fast):
            state = await self._node.blocking(self._updates.first_state, fast)
            if part.state is None and not part.donor:
                part.replace(state)

    # Finding the owner

    async def _deliver(self, rows: Sequence[_Row], tick: int) -> None:
        """Ask for each row until it has taken the outer step of `tick`, must be fetched, or nobody is left to ask."""
        by_owner = collections.defaultdict(list)
        for row in rows:
            if owner := self._next_owner(row, tick):
                row.asked.add((owner, row.part.version))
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
        return next((name for name in self._peers.succession(part, tick) if (name, part.version) not in row.asked), "")

    async def _close(self, row: _Row, tick: int) -> None:
        if row.part.is_current:
            is_counted, row.mean_error = await self._rounds.close(row.part, tick, row.valid_change)
            row.is_counted |= is_counted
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
        offers = [Offer(row.part.row, row.part.stamp, row.valid_change is not None) for row in rows]
        changes = [change for row in rows if (change := row.valid_change) is not None]
        request = Request(tick, offers, *((changes[0].norm, changes[0].delivered) if changes else (0.0, 0.0)))
        body = [change.message for change in changes]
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
        for row, reply in zip(rows, replies, strict=True):
            row.is_counted |= reply.is_counted
        node.links.works(owner)


def _keep_error(row: _Row) -> None:
    """Of a change that was not counted, nothing is sent again: the outer step has overwritten it."""
    errors = [row.part.error, row.error if row.is_counted else None, row.mean_error]
    errors = [error for error in errors if error is not None]
    row.part.error = [functools.reduce(np.add, arrays) for arrays in zip(*errors, strict=True)] or None
