"""A table of every island's metrics, such as its dataset size, that spreads by gossip and shows who is absent.

Messages call the metrics "figures". A row of the table is [incarnation, sequence number, label, metrics, seconds until
the row expires]. An island whose row has expired counts as absent.
"""

import asyncio
import contextlib
import functools
import itertools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.protocol.heads import as_dict, is_count, is_incarnation, is_island, is_label

MOST_ISLANDS = 256
MAX_METRICS = 16
PAUSED = "paused"  # a metric that is 1 while an island evaluates or saves for longer than a step
SILENCE_SECONDS = 15.0  # seconds without news after which an island is absent, unless `patience` is shorter


class Entry(NamedTuple):
    """The last known label and metrics of one island."""

    label: str
    figures: Mapping[str, float]
    absence: float  # seconds for which it has been absent; 0 while it is there


class _News(NamedTuple):
    """A stored row of the table, with its expiry time on this machine's clock."""

    version: tuple[int, int]  # incarnation, and a number that grows while its training loop lives
    label: str
    figures: Mapping[str, float]
    expires_at: float


class Census:
    """A gossiped table of the metrics, or `figures`, of all islands that this one has ever heard of.

    An island's own metrics go with each of its requests and answers. Every `pause` seconds it also swaps the whole
    table with one peer in turn, and with every peer that has been silent. An island without metrics sends nothing.

    The network thread owns the table, and the training thread owns this island's metrics. Either thread may call
    `_renew`, which replaces the outgoing header fields atomically.
    """

    def __init__(self, node: Node, now: Callable[[], float], pause: float):
        self.paused_seconds = 0.0  # the total time for which this island has reported `PAUSED`
        self._node = node
        self._now = now
        self._pause = pause
        self._silence = min(SILENCE_SECONDS, node.patience)
        self._news: dict[str, _News] = {}  # replaced, not changed: the training loop reads it
        self._figures: Mapping[str, float] = {}
        self._message: Head = {}  # this island's figures, as each first message carries them
        self._is_paused = False
        self._numbers = itertools.count()
        self._asking: set[str] = set()
        node.handlers.add_answer("census", self._answer)
        node.handlers.add_listener(self._on_header)
        node.handlers.add_to_hello(lambda: self._message)
        node.handlers.add_to_status(lambda: {"census": self.table()})

    def set_metrics(self, figures: Mapping[str, float]) -> None:
        """Set the metrics that this island reports to all peers. Raises `ValueError` if they would not accept them."""
        if not _are_valid_metrics(dict(figures)) or len(figures) == MAX_METRICS:
            raise ValueError(f"`figures` must be fewer than {MAX_METRICS} named numbers from 0 to 1e18, got {figures}.")
        self._figures = dict(figures)
        self._renew()

    def entries(self) -> dict[str, Entry]:
        """Return the label, the metrics and the seconds of absence of each other island."""
        now = self._now()
        return {
            name: Entry(news.label, news.figures, max(now - news.expires_at, 0.0)) for name, news in self._news.items()
        }

    def table(self) -> Head:
        """Return the peers' metrics as JSON. Machines share no clock, so each row has the seconds until it expires."""
        now = self._now()
        return {
            name: [*news.version, news.label, news.figures, round(news.expires_at - now, 3)]
            for name, news in self._news.items()
        }

    def restore(self, table: Head) -> None:
        """Remember the islands of a checkpoint, as absent from now on. Call it before joining."""
        for name, (*row, _) in table.items():
            self._merge(name, [*row, -1e-3])

    async def run(self) -> None:
        """Swap tables of metrics with one peer in turn, and with all silent ones, forever."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report_pauses())
            for beat in itertools.count():
                await asyncio.sleep(self._pause)
                if not self._figures or self._node.is_idle(self._now()):
                    continue
                self._renew()
                peers = sorted(self._node.links.members)
                recent = self._now() + self._silence - 2 * self._pause
                for index, peer in enumerate(peers):
                    is_silent = peer not in self._news or self._news[peer].expires_at < recent
                    if (is_silent or index == beat % len(peers)) and peer not in self._asking:
                        group.create_task(self._ask(peer))

    async def _report_pauses(self) -> None:
        """Keep the peers informed whether the training loop pauses for an evaluation or a save."""
        node = self._node
        while True:
            seconds = min(max(node.stats.interval / 2, self._pause / 20), self._pause)
            self.paused_seconds += seconds * self._is_paused
            await asyncio.sleep(seconds)
            is_late = self._now() - node.training.called_at > node.stats.interval
            is_paused = node.training.is_working and not node.life.is_closed and is_late
            if self._figures and is_paused != self._is_paused:
                self._is_paused = is_paused
                self._renew()

    async def greet(self) -> None:
        """Swap tables of metrics with all peers before the first step. One that hangs is not waited for."""
        if self._figures:
            self._renew()
            await self._ask_all()

    async def say_goodbye(self) -> None:
        """Tell the peers that this island leaves, so that they stop counting on its share of the training at once."""
        if self._message:
            self._message = self._message | {"number": next(self._numbers), "leaves": True}
            await self._ask_all()
            if self._node.links.callers:  # peers that cannot be dialled learn it when they next connect
                await asyncio.sleep(1.5 * self._pause)

    async def _ask_all(self) -> None:
        """Swap tables of metrics with all peers, within a short timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._pause):
                await asyncio.gather(*map(self._ask, self._node.links.members))

    def _renew(self) -> None:
        """Put this island's current metrics into its outgoing headers, under a new version number."""
        if not self._node.life.is_joining:  # until it has a state, others must not count on it
            figures = {**self._figures, PAUSED: 1} if self._is_paused else self._figures
            self._message = {"number": next(self._numbers), "figures": figures}

    def _on_header(self, head: Head) -> None:
        """Merge the sender's metrics, and any table that it has sent, into this island's table."""
        seconds_left = 0.0 if head.get("leaves") else self._silence
        row = [head["incarnation"], head.get("number"), head.get("label"), head.get("figures"), seconds_left]
        self._merge(head["from"], row)
        for name, row in itertools.islice(as_dict(head.get("census")).items(), MOST_ISLANDS):
            self._merge(name, row)

    def _merge(self, name: str, row: Any) -> None:
        """Store an island's row of metrics, if it is valid and newer than the known one."""
        if name == self._node.name or not is_island(name) or not is_census_row(row):
            return
        incarnation, number, label, figures, seconds_left = row
        news = _News((incarnation, number), label, figures, self._now() + min(seconds_left, self._silence))
        known = self._news.get(name)
        # Of two copies of the same version, the one that expires first wins.
        if known is not None and (news.version, -news.expires_at) <= (known.version, -known.expires_at):
            return
        table = self._news | {name: news}
        if len(table) > MOST_ISLANDS:  # anybody can invent names
            del table[min(table, key=lambda other: table[other].expires_at)]
        self._news = table

    async def _ask(self, peer: str) -> None:
        """Swap tables of metrics with a peer, and mark it as absent if nobody reaches it."""
        self._asking.add(peer)
        known = self._news.get(peer)
        try:
            async with self._node.ask(peer, "census", census=self.table()):
                pass  # `_on_header` has read the answer
        except LinkError:
            # A dead process refuses connections at once, so its row can expire now. But if other islands still relay
            # fresh rows of this peer, only our link to it is broken.
            is_silent = known is not None and known.expires_at < self._now() + self._silence - 3 * self._pause
            if is_silent and self._news.get(peer) is known:
                self._merge(peer, [*self.table()[peer][:-1], 0.0])
        finally:
            self._asking.discard(peer)

    async def _answer(self, conversation: Conversation, head: Head) -> None:
        """Send a peer this island's table of metrics."""
        del head
        await conversation.send(self._node.hello() | {"census": self.table()})


def is_census_row(value: Any) -> bool:
    """Return whether this can be a row of `Census.table`."""
    match value:
        case [incarnation, number, label, figures, int() | float() as seconds_left]:
            is_version = is_incarnation(incarnation) and is_incarnation(number)
            return is_version and is_label(label) and _are_valid_metrics(figures) and is_count(abs(seconds_left))
    return False


def _are_valid_metrics(value: Any) -> bool:
    if not isinstance(value, dict) or not 0 < len(value) <= MAX_METRICS:
        return False
    return _are_valid_metric_names(tuple(value)) and all(map(is_count, value.values()))


@functools.lru_cache(16)  # every message has the same ones
def _are_valid_metric_names(names: tuple[Any, ...]) -> bool:
    return all(is_label(name) and name.isidentifier() for name in names)
