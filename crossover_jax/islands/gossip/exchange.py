"""The training loop's side of gossip: `receive` applies the peers' segments, and `offer` encodes this island's.

A segment is a slice of the parameters that is sent in one message. To pack it is to encode it, and a publication is a
numbered snapshot of packed segments. A small model is packed whole; for a large one, `Sweep` picks the segments.
"""

import asyncio
import functools
import math
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import numpy as np

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.gossip.ledger import Publication, Segment
from crossover_jax.islands.gossip.node import GossipNode
from crossover_jax.islands.gossip.payload import Payload, Squares
from crossover_jax.islands.gossip.sweep import Sweep
from crossover_jax.islands.lifecycle.spreading import References
from crossover_jax.islands.network.stream import Head


class Gossip:
    """An island's `Exchange` by gossip. The training loop's thread owns it.

    `start` runs a coroutine in the network's thread.
    """

    def __init__(
        self,
        node: GossipNode,
        payload: Payload,
        start: Callable[[Coroutine], None],
        *,
        buffer: int,
        seed: int,
        pause: float,
        donate: bool,
    ):
        self._node = node
        self._payload = payload
        self._hosts = payload.hosts
        self._start = start
        self._pause = pause
        self._donate = donate
        self._sweep = None
        if payload.is_large:
            self._sweep = Sweep(node, buffer, np.random.default_rng([seed, *node.name.encode()]))
        self._number = 0  # the number of the last publication
        self._is_publishing = self._is_measured = False
        self._wanted: set[int] | None = None  # the segments that several hosts have agreed to pack
        self._squares: Squares = {}  # ‖theirs − mine‖² of the last exchanges, still on the devices
        self._differences = np.full(len(payload.layout.segments), np.nan)  # the last ‖theirs − mine‖² of each segment
        self._distance: float | None = None  # to the mean of all islands
        node.handlers.add_to_status(lambda: {"distance": self._distance})

    def compilations(self) -> list[Callable[[], Any]]:
        """Return functions that compile the programs that pack and add segments."""
        kinds = self._payload.kinds() if self._hosts.count == 1 else ()
        return [functools.partial(self._payload.compile, k, donate=self._donate) for k in kinds]

    def prepare(self, state: PyTree, outer_state: object) -> None:
        """Raise `ValueError` if `join` was given an outer state, which only DiLoCo has."""
        del state
        if outer_state is not None:
            raise ValueError("`outer_state` must be None for gossip, which has none: pass `algorithm=Diloco()` too.")

    def outer_state(self) -> None:
        """Return None: gossip adds nothing to a checkpoint."""
        return None

    def count(self, delivered: float) -> float:
        """Return `delivered` as it is: in gossip, every sample counts towards the run's progress."""
        return delivered

    def discard(self, donor: Head) -> None:
        """Forget which samples the peers' segments have brought into the old parameters."""
        del donor
        self._node.received.replace({})

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool, outer_state: object) -> None:
        """Withdraw the segments on offer after a join, which may have replaced the parameters."""
        del leaves, is_taken, outer_state
        self._node.ledger.outdate(self._number + 1)
        self._is_measured = False

    async def run(self) -> None:
        """Exchange segments with the peers, forever."""
        await (self._node.gossip() if self._sweep is None else self._sweep.run())

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        """Return the parameters, moved towards the peers' segments that have arrived."""
        del delivered
        if not self._is_measured:
            self._is_measured = True
            self._payload.measure(params)
        self._estimate_consensus_distance()
        self._node.held.merge(self._node.received.counts)
        params, self._wanted = self._add_arrived(params)
        return params

    def offer(self, params: PyTree) -> None:
        """Encode the parameters and pass them to the network thread, unless it is still copying the last ones."""
        # Packing is a collective on several hosts, so a host must take part even if it drops the result.
        if self._hosts.count > 1 or not self._is_publishing:
            packed = self._payload.pack(params, self._segments_to_pack() if self._wanted is None else self._wanted)
            if not self._is_publishing:
                self._is_publishing, self._number = True, self._number + 1
                self._start(self._publish(self._number, packed))

    async def settle(self, within: float) -> None:
        """Wait until every exchange in flight is committed or aborted."""
        del within  # gossip need not wait for islands that are still training
        while self._node.ledger.is_busy:
            await asyncio.sleep(self._pause / 10)

    def catch_up(self, params: PyTree) -> PyTree:
        """Return the parameters as they are: `last` applies what arrives at the end of the run."""
        return params

    def last(self, params: PyTree) -> PyTree:
        """Apply all remaining exchanges, and return the parameters for the final average."""
        ledger = self._node.ledger
        arrived = ledger.take(self._number + 1)
        if arrived or self._hosts.count > 1:
            params, _ = self._payload.add(params, arrived, ledger.rounds, donate=self._donate)
        return params

    def references(self) -> References:
        """Return host copies of the initial weights, against which the final average sends deltas."""
        return References(self._payload.references_on_host())

    def _add_arrived(self, params: PyTree) -> tuple[PyTree, set[int] | None]:
        """Apply the committed exchanges. Also return the segments to pack, if several hosts had to agree on them."""
        ledger = self._node.ledger
        agreed = wanted = None
        if self._sweep is not None and self._hosts.count > 1:
            count = len(self._differences)
            # One collective unites both sets: k means that segment k has arrived, count + k that it is to be packed.
            marks = self._hosts.union([*ledger.arrived(), *(count + k for k in self._segments_to_pack())], 2 * count)
            agreed = {k for k in marks if k < count}
            wanted = {k - count for k in marks if k >= count}
        arrived = ledger.take(self._number + 1, agreed)
        if arrived or self._hosts.count > 1:
            params, self._squares = self._payload.add(params, arrived, ledger.rounds, agreed, donate=self._donate)
        return params, wanted

    def _segments_to_pack(self) -> list[int]:
        """Return the segments of a large model that are about to be sent, and are not packed yet."""
        wanted = self._sweep.wanted if self._sweep is not None else ()
        return [segment for segment in wanted if not self._node.ledger.is_packed(segment)]

    def _estimate_consensus_distance(self) -> None:
        """Update the estimated distance to the islands' mean, which is the distance between two islands over √2."""
        if self._squares and all(squares.is_ready() for squares in self._squares.values()):
            for segments, squares in self._squares.items():
                on_host = np.asarray(squares)
                self._differences[segments] = np.where(on_host > 0, on_host, self._differences[segments])
            self._squares = {}
            known = self._differences[np.isfinite(self._differences)]
            distance = float(np.sqrt(known.mean() * len(self._differences) / 2)) if known.size else math.nan
            self._distance = distance if math.isfinite(distance) else None

    async def _publish(self, number: int, packed: list[Segment | None]) -> None:
        """Copy encoded segments to the host, and offer them to the peers."""
        try:
            publication = await self._node.blocking(self._copy_segments_to_host, number, packed)
            self._node.publish(publication, self._sweep.wanted if self._sweep is not None else ())
        finally:
            self._is_publishing = False

    def _copy_segments_to_host(self, number: int, packed: list[Segment | None]) -> Publication:
        segments = [None if segment is None else tuple(map(self._hosts.own_rows, segment)) for segment in packed]
        return Publication(number, segments, self._payload.scale(segments))
