"""Every change of a replica's values. An outer step is computed in another thread, and kept if it is still due."""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.outer.arithmetic import Arithmetic, Values
from crossover_jax.islands.outer.ledger import Ledger
from crossover_jax.islands.outer.messages import Reply
from crossover_jax.islands.outer.replica import Mean, Part, Stamp, State
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.outer.shares import Shares

log = logging.getLogger("crossover_jax.islands")
DAMAGED = "parts of φ that were damaged"
DEVIATING = "outer steps that gave other bits here"
FETCHED = "parts of φ that were fetched"


class Updates:
    """Applies what peers have sent to this island's parts, and checks it."""

    def __init__(self, node: Node, arithmetic: Arithmetic, shares: Shares):
        self.largest = 0.0  # magnitude that this island's parameters have had
        self._node = node
        self._arithmetic = arithmetic
        self._shares = shares

    def first_state(self, slow: Arrays, ledger: Ledger) -> State:
        """That of a part whose φ begins as this island's parameters."""
        values = self._arithmetic.first_values(slow)
        return State(Stamp(-1, values.digest(), sum(ledger.work.values(), 0.0), ""), values, ledger)

    def note_size(self, parts: Iterable[Arrays]) -> None:
        """Of the first parameters. The segments that leave first may be all but zero."""
        sizes = (np.abs(array).max(initial=0, where=np.isfinite(array)) for part in parts for array in part)
        self.largest = float(max(self.largest, *sizes, 0.0))

    async def verify(self, parts: Sequence[Part]) -> None:
        """Drop the states whose bits have changed. Otherwise an owner or a donor would give its fault to all."""
        for part in await self._node.blocking(lambda: list(filter(_is_damaged, parts))):
            self.verify_now(part)

    def verify_now(self, part: Part) -> None:
        """The same for one part, without waiting for a thread."""
        if _is_damaged(part):
            part.replace(None)
            self._count(DAMAGED, "bits of φ have changed in its memory: it takes those parts from its peers")

    async def absurdity(self, what: str, sent: Sequence[tuple[int, np.ndarray]]) -> str:
        """Why the messages of these rows cannot be used: they are not finite, or far too large. Empty if they can."""
        if not sent:
            return ""
        largest = await self._node.blocking(lambda: max(self._arithmetic.largest(x, row) for row, x in sent))
        limit = self._node.limit
        if np.isfinite(largest) and not largest > limit * self.largest > 0:
            return ""
        return (
            f"{what} must be finite and at most {limit:g} times as large as our parameters, {self.largest:.3g}, "
            f"and has {largest:g}"
        )

    async def take_replies(self, replies: Mapping[Part, Reply], peer: str) -> None:
        """Take the outer steps that parts lack, and compare them with the peer's. Raises `LinkError`."""
        sent = [(part.row, message) for part, reply in replies.items() for message in reply.messages]
        if why := await self.absurdity("a mean", sent):
            raise LinkError(why)
        async with asyncio.TaskGroup() as group:
            for part, reply in replies.items():
                group.create_task(self._take_reply(part, reply, peer))

    async def _take_reply(self, part: Part, reply: Reply, peer: str) -> None:
        state = part.state
        means = [mean for mean in reply.means if state is not None and mean.parent[0] >= state.stamp.tick]
        if state is not None and reply.stamp is not None and means and means[0].parent == state.stamp.version:
            values, digest = await self._node.blocking(self._stepped, state.values, means, part.row)
            if part.version != state.stamp.version:
                return
            if digest == reply.stamp.digest:
                part.advance(means, reply.stamp, values)
                for name, receipt in means[-1].ledger.receipts.items() if part.row == 0 else ():
                    self._shares.hear_of(name, receipt.weight)
            else:
                part.replace(None)
                self._count(DEVIATING, f"an outer step gave other bits than on {peer}: it takes that part from there")
        part.compare(reply.stamp, peer)

    def take_values(self, part: Part, stamp: Stamp, ledger: Ledger, body: bytearray) -> None:
        """Take a peer's whole state of a part, if it is better. Raises `LinkError`."""
        if len(body) != self._arithmetic.values_bytes:
            raise LinkError(f"a part must have {self._arithmetic.values_bytes} bytes, got {len(body)}")
        values = self._arithmetic.values_in(body)
        if values.digest() != stamp.digest or any(np.isnan(array).any() for array in values.slow):
            raise LinkError("a part must have the digest of its stamp and no NaN, and has not")
        ours = part.stamp
        if ours is None or (stamp.rank > ours.rank and not part.means_since(stamp.version)):
            part.replace(State(stamp, values, ledger))
            self._node.links.counts[FETCHED] += 1

    async def step(self, part: Part, state: State, mean: Mean, stamp: Stamp) -> bool:
        """An owner's outer step from `state` to `stamp`, which lacks its digest; returns whether it was taken."""
        values, digest = await self._node.blocking(self._stepped, state.values, [mean], part.row)
        self.verify_now(part)
        if part.version != mean.parent or not part.is_current:
            return False
        stamp = stamp._replace(digest=digest)
        part.advance([mean._replace(result=stamp.version)], stamp, values)
        return True

    def _stepped(self, values: Values, means: Sequence[Mean], row: int) -> tuple[Values, int]:
        for mean in means:
            if mean.message is not None:
                values = self._arithmetic.apply(values, mean.message, row)
        return values, values.digest()

    def _count(self, fault: str, sentence: str) -> None:
        counts = self._node.links.counts
        counts[fault] += 1
        if counts[fault].bit_count() == 1:  # ever more seldom
            log.warning("%s: %s (%d so far)", self._node.name, sentence, counts[fault])


def _is_damaged(part: Part) -> bool:
    state = part.state
    return state is not None and state.is_damaged()
