"""Compares the progress of islands that began from different checkpoints, to find out whether one is stale.

Each such start begins a branch, a training history. Islands exchange only once their branches are known to be related.
"""

import asyncio

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation


class Comparisons:
    """Compares training progress with each peer whose state has another origin. `Lineage` decides who is stale."""

    def __init__(self, node: Node, pause: float):
        self._node = node
        self._pause = pause
        self._strangers: asyncio.Queue[str] = asyncio.Queue()  # peers of unrelated branches
        self._pending: set[str] = set()
        node.handlers.add_answer("compare", self._answer)
        node.handlers.add_listener(self._on_header)

    async def run(self) -> None:
        """Start a comparison of training progress with each queued peer, forever."""
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self._ask(await self._strangers.get()))

    def _on_header(self, head: Head) -> None:
        """Queue a message's sender for a comparison, unless its state is known to be related to ours."""
        node = self._node
        peer = head["from"]
        if not node.lineage.is_related(head) and peer in node.links.members and peer not in self._pending:
            self._pending.add(peer)
            self._strangers.put_nowait(peer)

    def _summary(self) -> Head:
        """Return the training progress of this island's state for a peer; empty while it joins."""
        node = self._node
        if node.life.is_joining:  # its state is about to change
            return {}
        return node.lineage.summary(node.clock.counts) | {"idle": node.is_idle(asyncio.get_running_loop().time())}

    def _conclude(self, ours: Head, theirs: Head) -> None:
        """Decide which of two states is stale, unless either island has been joining meanwhile."""
        node = self._node
        # A peer that is joining sends no summary, and so no "held". If our branch has changed, `ours` is outdated.
        if ours and "held" in theirs and not node.life.is_joining and node.lineage.branch in ours["branches"]:
            node.lineage.compare(ours, theirs)

    async def _ask(self, peer: str) -> None:
        """Swap summaries of training progress with a peer, and decide whether one of us is stale."""
        try:
            if ours := self._summary():
                async with self._node.ask(peer, "compare", **ours) as (_, theirs):
                    self._conclude(ours, theirs)
        except LinkError as error:
            self._node.record_failure(peer, error)
        await asyncio.sleep(self._pause)
        self._pending.remove(peer)

    async def _answer(self, conversation: Conversation, head: Head) -> None:
        """Answer a peer's summary of training progress with ours, and decide whether one of us is stale."""
        ours = self._summary()
        self._conclude(ours, head)
        await conversation.send(self._node.hello() | ours)
