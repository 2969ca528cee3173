"""Validates what peers send for the global parameters φ, and queues it for the devices.

A peer sends either means (encoded outer steps) or a whole copy of a part, the slice of φ that one island averages.
"""

import logging
import zlib
from collections.abc import Mapping, Sequence

import numpy as np

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.outer.averaging import Averaging
from crossover_jax.islands.outer.ledger import Ledger
from crossover_jax.islands.outer.messages import Reply
from crossover_jax.islands.outer.replica import Part, Replica, Stamp, digest_after
from crossover_jax.islands.outer.shares import Shares

log = logging.getLogger("crossover_jax.islands")
DAMAGED = "parts of φ that were damaged"
DEVIATING = "outer steps that gave other bits here"
FETCHED = "parts of φ that were fetched"


class Updates:
    """Validates the outer steps and the full parts that peers send, and stores them in the replica."""

    def __init__(self, node: Node, replica: Replica, averaging: Averaging, shares: Shares):
        self._node = node
        self._replica = replica
        self._averaging = averaging
        self._shares = shares
        self._largest = 0.0

    def record_magnitude(self, largest: float) -> None:
        """Track the largest magnitude of this island's parameters, by which implausible messages are refused."""
        self._largest = max(self._largest, largest)

    def drop_damaged(self, part: Part) -> None:
        """Discard a part that is corrupt in device memory, so that it is fetched from a peer."""
        if part.state is not None:
            part.drop(is_damaged=True)
            self._report_fault(DAMAGED, "bits of φ have changed in its memory: it takes those parts from its peers")

    async def find_invalid_values(self, what: str, sent: Sequence[tuple[int, np.ndarray]]) -> str:
        """Return an error text if these encoded messages are not finite or far too large; empty if they are usable."""
        if not sent:
            return ""
        largest = await self._node.blocking(lambda: max(self._averaging.largest(x, row) for row, x in sent))
        limit = self._node.limit
        # The limit does not apply while our parameters are all zero.
        if np.isfinite(largest) and not largest > limit * self._largest > 0:
            return ""
        return (
            f"{what} must be finite and at most {limit:g} times as large as our parameters, {self._largest:.3g}, "
            f"and has {largest:g}"
        )

    async def take_replies(self, replies: Mapping[Part, Reply], peer: str) -> None:
        """Validate and queue the outer steps in a peer's replies, and compare versions. Raises `LinkError`."""
        await self._check(replies)
        has_room = self._replica.fullness < 1
        for part, reply in replies.items():
            if has_room:
                self._take_means(part, reply, peer)
            part.compare(reply.stamp, peer)

    async def take_whole(
        self, part: Part, stamp: Stamp, ledger: Ledger, body: np.ndarray, crc: object, reply: Reply, peer: str
    ) -> None:
        """Replace a part by a peer's full copy and the outer steps since, if that is better. Raises `LinkError`."""
        await self._check({part: reply})
        if await self._node.blocking(zlib.crc32, body.data) != crc:
            raise LinkError("a part must have the checksum in its head, and has not")
        theirs = reply.stamp or stamp
        if part.is_outranked_by(theirs) and not part.means_since(theirs.version):
            part.restart(stamp, ledger, body)
            self._take_means(part, reply, peer)
            part.compare(theirs, peer)
            self._node.links.counts[FETCHED] += 1

    async def _check(self, replies: Mapping[Part, Reply]) -> None:
        """Raise `LinkError` if a received mean has implausible values or the wrong hash."""
        sent = [(part.row, message) for part, reply in replies.items() for message in reply.messages]
        if why := await self.find_invalid_values("a mean", sent):
            raise LinkError(why)
        means = [mean for reply in replies.values() for mean in reply.means]

        def are_whole() -> bool:
            return all(digest_after(mean.parent[1], mean.message) == mean.result[1] for mean in means)

        if means and not await self._node.blocking(are_whole):
            raise LinkError("a mean must have the digest of its version, and has not")

    def _take_means(self, part: Part, reply: Reply, peer: str) -> None:
        """Queue the outer steps that continue our version of a part, or drop it if its bits differ from the owner's."""
        version = part.version
        means = [mean for mean in reply.means if version is not None and mean.parent[0] >= version[0]]
        if reply.stamp is None or not means or means[0].parent != version:
            return
        checksums = {means[0].checksum, part.checksums.get(means[0].parent)} - {None}
        if len(checksums) > 1:
            part.drop(is_damaged=False)
            self._report_fault(
                DEVIATING, f"an outer step gave other bits than on {peer}: it takes that part from there"
            )
            return
        part.advance(means, reply.stamp)
        if part.row == 0:  # once for each segment
            for name, receipt in means[-1].ledger.receipts.items():
                self._shares.record_contributor(name, receipt.weight)

    def _report_fault(self, fault: str, sentence: str) -> None:
        """Count a fault, and log it each time its count doubles."""
        counts = self._node.links.counts
        counts[fault] += 1
        if counts[fault].bit_count() == 1:  # a power of two
            log.warning("%s: %s (%d so far)", self._node.name, sentence, counts[fault])
