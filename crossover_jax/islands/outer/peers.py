"""Which islands take part in outer steps, how long each is waited for, and who owns a part.

A part is a slice of a segment of the model. Its owner is the island that averages its pseudo-gradients in a round.
"""

import asyncio
import collections
import contextlib
import statistics
import zlib
from collections.abc import Iterator

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.outer.messages import OuterStatus
from crossover_jax.islands.outer.replica import Part

MOST_PEERS = 256
LATENESS_SAMPLES = 16  # the number of a peer's last pseudo-gradients whose median lateness sets its deadline
DEADLINE_FACTOR = 3  # a peer's deadline is this factor times the sum of its median lateness and the polling interval


class Peers:
    """One island's view of its peers. Views that differ may cost a wait or a download, but never consistency."""

    def __init__(self, node: Node, pause: float):
        self._node = node
        self._pause = pause
        self._present: dict[str, OuterStatus] = {}
        self._overdue: set[str] = set()  # they have missed a deadline, and were not heard since
        self._lateness: dict[str, collections.deque[float]] = {}  # seconds
        self._sending: collections.Counter[tuple[str, int]] = collections.Counter()  # by peer and segment
        self._news = asyncio.Event()

    @property
    def present(self) -> dict[str, OuterStatus]:
        """The latest DiLoCo status of each peer that takes part. Any thread may ask."""
        return self._present.copy()

    def awaited(self, segment: int) -> set[str]:
        """Return the peers whose pseudo-gradients an outer step of this segment waits for."""
        return {peer for peer, news in self._present.items() if segment not in news.lacking} - self._overdue

    def fetching(self, segment: int) -> set[str]:
        """Return the peers that are downloading this segment's global parameters."""
        return {peer for peer, news in self._present.items() if segment in news.fetching}

    def hear(self, peer: str, news: OuterStatus) -> None:
        """Record a peer's DiLoCo status, and wake the waiting tasks if its segments have changed."""
        known = self._present.get(peer)
        if known is None and len(self._present) >= MOST_PEERS:
            return
        self._present[peer] = news
        self._overdue.discard(peer)
        if known is None or (known.lacking, known.fetching) != (news.lacking, news.fetching):
            self.notify()

    def miss_deadline(self, peer: str) -> None:
        """Wait no more for a peer, until it is heard again."""
        self._overdue.add(peer)
        self.notify()

    def give_up(self, peer: str) -> None:
        """Go on without a peer, until it is heard again."""
        self._overdue.discard(peer)
        if self._present.pop(peer, None) is not None:
            self.notify()

    def notify(self) -> None:
        """Wake all tasks that wait for a change among the peers."""
        self._news.set()
        self._news = asyncio.Event()

    async def wait_for_change(self, seconds: float) -> None:
        """Wait until `notify` signals a change among the peers, for at most `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._news.wait()

    # Deadlines

    @contextlib.contextmanager
    def sending(self, peer: str, segment: int, lateness: float) -> Iterator[None]:
        """Mark a peer's pseudo-gradient as arriving during the `with` block, `lateness` seconds after our own."""
        self._lateness.setdefault(peer, collections.deque(maxlen=LATENESS_SAMPLES)).append(lateness)
        self._node.links.evict_oldest(self._lateness)
        self._sending[peer, segment] += 1
        try:
            yield
        finally:
            self._sending -= collections.Counter([(peer, segment)])

    def is_sending(self, peer: str, segment: int) -> bool:
        """Return whether a peer's pseudo-gradient of this segment is arriving now."""
        return (peer, segment) in self._sending

    def seconds_to_wait(self, peer: str) -> float:
        """Return the seconds to wait for a peer's pseudo-gradient to begin arriving."""
        lateness = statistics.median(self._lateness.get(peer, [0.0]))
        return DEADLINE_FACTOR * (self._pause + min(lateness, self._node.longest_pause))

    # Owners

    def next_owner(self, part: Part, round_number: int, num_rows: int) -> str:
        """Choose the island that averages a part's next outer step.

        Parts are assigned round-robin, to balance the traffic. Only the islands that reach the most peers are eligible,
        because a pseudo-gradient that cannot reach the owner must wait for a later round.
        """
        ready = {peer for peer, news in self._present.items() if not news.lacking} - self._overdue
        reach = {peer: self._present[peer].num_peers for peer in ready.intersection(self._node.links.members)}
        reach |= dict.fromkeys(self._self_if_dialled(), len(self._present))
        owners = sorted(name for name, num_peers in reach.items() if num_peers == max(reach.values()))
        return owners[(round_number + part.segment * num_rows + part.row) % len(owners)] if owners else ""

    def succession(self, part: Part, tick: int) -> list[str]:
        """Return the islands to ask, in turn, to average a part: its named owner, and then the fallbacks.

        The order comes from a hash, not from which islands are present. So all agree on it, and no two wait for each
        other.
        """
        node = self._node
        named = part.stamp and part.stamp.owner
        present = self._present.keys() & node.links.members.keys()
        if part.served_tick < tick:
            present |= self._self_if_dialled()

        def sort_key(name: str) -> tuple[bool, int, str]:
            return name != named, zlib.crc32(f"{name} {part.segment} {part.row} {name}".encode()), name

        # An island that only dials out averages a part only if it is alone, because peers could not fetch the mean from
        # it. Otherwise it sends its pseudo-gradient again later.
        is_last_resort = node.name not in present and (self._self_if_dialled() or not present)
        return sorted(present, key=sort_key) + ([node.name] if is_last_resort else [])

    def _self_if_dialled(self) -> set[str]:
        """Return a set with this island's name if peers can connect to it, and else an empty one."""
        links = self._node.links
        is_shut_out = links.members and links.one_way.issuperset(links.members)
        return {self._node.name} if self._node.listens and not is_shut_out else set()
