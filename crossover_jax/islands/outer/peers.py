"""Which islands take part in outer steps, how long each is waited for, and who owns a part."""

import asyncio
import collections
import contextlib
import statistics
import zlib
from collections.abc import Iterator

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.outer.replica import Part

MOST_PEERS = 256
SHIFT_EVERY = 256  # ticks; without a shift, a number of owners that divides the parts would leave each with the same
TIMED = 16  # changes of a peer, whose usual lateness it is allowed
MARGIN = 3  # times that lateness, and times the pause of the background


class Peers:
    """One island's view of the others. Views may differ: that costs a wait or a repair, never the agreement."""

    def __init__(self, node: Node, pause: float):
        self._node = node
        self._pause = pause
        self._is_ready: dict[str, bool] = {}  # of those that are present: whether all of their parts are current
        self._lateness: dict[str, collections.deque[float]] = {}  # seconds
        self._sending: collections.Counter[tuple[str, int]] = collections.Counter()  # by peer and segment
        self._news = asyncio.Event()

    @property
    def ready(self) -> set[str]:
        """The peers whose changes an owner waits for."""
        return {peer for peer, is_ready in self._is_ready.items() if is_ready}

    def is_present(self, peer: str) -> bool:
        return peer in self._is_ready

    def hear(self, peer: str, *, is_ready: bool) -> None:
        is_news = self._is_ready.get(peer) != is_ready
        if is_news and (peer in self._is_ready or len(self._is_ready) < MOST_PEERS):
            self._is_ready[peer] = is_ready
            self.notify()

    def give_up(self, peer: str) -> None:
        """Go on without a peer, until it is heard again."""
        if self._is_ready.pop(peer, None) is not None:
            self.notify()

    def notify(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    async def news(self, seconds: float) -> None:
        """Wait for `notify`, for at most so long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._news.wait()

    # Deadlines

    @contextlib.contextmanager
    def sending(self, peer: str, segment: int, lateness: float) -> Iterator[None]:
        """Around the arrival of a peer's change, which has begun so many seconds after this island's own was ready."""
        self._lateness.setdefault(peer, collections.deque(maxlen=TIMED)).append(lateness)
        self._node.links.forget_the_oldest(self._lateness)
        self._sending[peer, segment] += 1
        try:
            yield
        finally:
            self._sending -= collections.Counter([(peer, segment)])

    def is_sending(self, peer: str, segment: int) -> bool:
        return (peer, segment) in self._sending

    def allowance(self, peer: str) -> float:
        """Seconds for which an owner waits until a peer's change begins to arrive."""
        lateness = statistics.median(self._lateness.get(peer, [0.0]))
        return MARGIN * (self._pause + min(lateness, self._node.longest_pause))

    # Owners

    def next_owner(self, part: Part, tick: int, num_rows: int) -> str:
        """Whom this owner names for a part's next outer step. Parts are dealt in turn, so all links carry the same."""
        owners = sorted(self.ready.intersection(self._node.links.members) | self._self_if_dialled())
        return owners[(tick * num_rows + part.row + tick // SHIFT_EVERY) % len(owners)] if owners else ""

    def succession(self, part: Part, tick: int) -> list[str]:
        """Whom to ask for a part, in turn. The order does not depend on who is there, so none waits for the next."""
        node = self._node
        named = part.stamp and part.stamp.owner
        present = self._is_ready.keys() & node.links.members.keys()
        if part.served_tick < tick:
            present |= self._self_if_dialled()

        def place(name: str) -> tuple[bool, int, str]:
            return name != named, zlib.crc32(f"{name} {part.segment} {part.row} {name}".encode()), name

        return sorted(present, key=place) + ([] if node.name in present else [node.name])

    def _self_if_dialled(self) -> set[str]:
        links = self._node.links
        is_shut_out = links.members and links.one_way.issuperset(links.members)
        return {self._node.name} if self._node.listens and not is_shut_out else set()
