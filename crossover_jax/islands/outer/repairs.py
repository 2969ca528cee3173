"""The conversation in which an island gets the parts that it lacks: by the last means if they suffice, else whole."""

import asyncio
from collections.abc import Callable
from typing import Any

import jax

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.arithmetic import Arithmetic
from crossover_jax.islands.outer.replica import Part, Replica, Stamp
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.protocol.heads import short

HELD_SECONDS = 2.0  # of a conversation; more segments in it would save round trips, but hold up more rounds


class Repairs:
    """Serves newcomers, laggards, damaged memory, and the losers of a partition alike.

    Segments are fetched a few at a time, and their owners wait meanwhile. Otherwise, on a slow link, a part would
    arrive older than the means that are kept. `announce` tells the peers what is being fetched.
    """

    def __init__(
        self, node: Node, replica: Replica, arithmetic: Arithmetic, updates: Updates, announce: Callable[[], None]
    ):
        self._node = node
        self._replica = replica
        self._arithmetic = arithmetic
        self._updates = updates
        self._announce = announce
        self._asking: dict[str, list[int]] = {}  # the segments, by donor
        self._num_segments = 1  # in a conversation

    @property
    def fetching(self) -> list[int]:
        return sorted({segment for segments in self._asking.copy().values() for segment in segments})

    def new_donors(self) -> list[str]:
        """The peers to `fetch` from, which are not being asked yet."""
        donors = sorted({part.donor for part in self._replica if part.donor} - self._asking.keys())
        for donor in donors:
            segments = sorted({part.segment for part in self._replica if part.donor == donor})
            self._asking[donor] = segments[: self._num_segments]
        return donors

    async def fetch(self, donor: str) -> None:
        """Ask a peer for the parts of some segments, of which it is known to have a better state."""
        parts = [part for part in self._replica if part.donor == donor and part.segment in self._asking[donor]]
        now = asyncio.get_running_loop().time
        began = now()
        self._announce()
        try:
            await self._ask(donor, parts, wants_whole=True)
        finally:
            count = len(self._asking.pop(donor))
            self._num_segments = 4 * count if now() - began < HELD_SECONDS else max(count // 2, 1)
            self._announce()

    async def compare(self, peer: str, parts: list[Part]) -> dict[Part, int]:
        """Swap the stamps of parts with a peer, and take its means; returns its `served_tick`s, if it has answered."""
        heads = await self._ask(peer, parts, wants_whole=False)
        return {part: head["served"] for part, head in heads.items() if messages.is_tick(head.get("served"))}

    async def _ask(self, peer: str, parts: list[Part], *, wants_whole: bool) -> dict[Part, Head]:
        stamps, heads = {part: part.stamp for part in parts}, {}
        wanted = [[part.segment, part.row, stamp] for part, stamp in stamps.items()]
        try:
            async with self._node.ask(peer, "repair", parts=wanted, whole=wants_whole) as (conversation, _):
                for part, stamp in stamps.items():
                    heads[part] = await self._take(conversation, peer, part, stamp)
                    if wants_whole and part.donor == peer:
                        part.donor = ""
        except LinkError as error:
            self._node.failed(peer, error)
            for part in self._replica:
                if part.donor == peer:
                    part.donor = ""  # its next outer step shows who else has it
        return heads

    async def _take(self, conversation: Conversation, donor: str, part: Part, stamp: Stamp | None) -> Head:
        head, body = await conversation.receive(self._arithmetic.values_bytes)
        if (whole := messages.stamp_in(head.get("whole"))) is not None:
            self._updates.take_values(part, whole, messages.ledger_in(head.get("ledger")), body)
        else:
            (reply,) = messages.replies_in(head.get("replies"), [stamp], body, self._arithmetic.message_bytes)
            await self._updates.take_replies({part: reply}, donor)
        return head

    async def answer(self, conversation: Conversation, head: Head) -> None:
        node = self._node
        try:
            wanted = self._wanted_in(head.get("parts"))
        except LinkError as error:
            node.links.keep_error(head["from"], f"it was refused: {error}", "refused")
            await conversation.send(node.hello() | {"refused": str(error)})
            return
        await conversation.send(node.hello())
        for part, theirs in wanted.items():
            self._updates.verify_now(part)
            part.compare(theirs, head["from"])
            state, reply = part.state, messages.reply_to(part, theirs)
            is_better = state is not None and (theirs is None or state.stamp.rank > theirs.rank)
            if state is None or reply.means or not is_better or head.get("whole") is not True:
                await conversation.send({"replies": [reply.as_json()], "served": part.served_tick}, *reply.messages)
            else:
                await conversation.send({"whole": state.stamp, "ledger": state.ledger}, *jax.tree.leaves(state.values))
            await asyncio.sleep(0)  # a short message never waits, and other conversations need their turn

    def _wanted_in(self, said: Any) -> dict[Part, Stamp | None]:
        segments, wanted = self._replica.segments, {}
        for entry in said if isinstance(said, list) else [said]:
            match entry:
                case [int() as s, int() as row, stamp] if 0 <= s < len(segments) and 0 <= row < len(segments[s]):
                    wanted[segments[s][row]] = messages.stamp_in(stamp)
                case _:
                    raise LinkError(f"there is no part {short(entry)}")
        return wanted
