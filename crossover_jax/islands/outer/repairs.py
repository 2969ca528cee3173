"""Brings missing or outdated parts of the global parameters up to date from a peer, the donor.

The donor sends the outer steps (means) that were missed if it still has them, and otherwise a whole copy of the part.
`fetch` and `compare` ask, and `answer` serves. A part is the piece of a segment that one island, its owner, averages;
its stamp names the version that an island holds. The package's docstring has the details.
"""

import asyncio
import zlib
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.arithmetic import TRAILER
from crossover_jax.islands.outer.copies import Copies, Copy
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.replica import Part, Replica, Stamp
from crossover_jax.islands.outer.sizes import Sizes
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.protocol.heads import printable
from crossover_jax.islands.transfer.handover import CONNECTIONS, MAX_WORKING_PATIENCES

HELD_SECONDS = 2.0  # the target duration of a fetch; a longer one saves round trips, but delays more outer steps
HELD_STEPS = 2  # how long a donor waits for its training loop to copy a part, in typical step times
CONNECTION_BYTES = 1 << 22  # the least data that is worth another connection
MAX_BACKLOG_FULLNESS = 0.5  # no fetch begins if the backlog is fuller than this, which leaves room for outer steps


class Repairs:
    """Fetches and serves outdated parts of the global parameters, after a join, a lag, corruption or a partition.

    Segments are fetched a few at a time, and their owners wait meanwhile. Otherwise, on a slow link, a part would miss
    more outer steps during its download than peers keep. `announce` tells the peers what is being fetched. A donor
    whose loop is busy says so at once, and nobody waits for it.
    """

    def __init__(
        self,
        node: Node,
        peers: Peers,
        replica: Replica,
        updates: Updates,
        copies: Copies,
        sizes: Sizes,
        *,
        announce: Callable[[], None],
        pause: float,
        keep_alive: float,
    ):
        self._node = node
        self._peers = peers
        self._replica = replica
        self._updates = updates
        self._copies = copies
        self._sizes = sizes
        self._announce = announce
        self._pause = pause  # seconds before a busy donor is asked again
        self._keep_alive = keep_alive  # seconds between the messages that tell a peer to wait
        # The segments being fetched, by donor; empty while a busy one is skipped.
        self._asking: dict[str, list[int]] = {}
        self._num_segments = 1  # segments per fetch, adapted to `HELD_SECONDS`

    @property
    def fetching(self) -> list[int]:
        """The segments that are being downloaded from peers."""
        return sorted({segment for segments in self._asking.copy().values() for segment in segments})

    def new_donors(self) -> list[str]:
        """Assign outdated segments to peers that have newer ones and are not being asked; return these peers."""
        donors = sorted({part.donor for part in self._replica if part.donor} - self._asking.keys())
        if not donors or self._replica.fullness > MAX_BACKLOG_FULLNESS:
            return []
        for donor in donors:
            segments = sorted({part.segment for part in self._replica if part.donor == donor})
            self._asking[donor] = segments[: self._num_segments]
        return donors

    async def fetch(self, donor: str) -> None:
        """Download the outdated parts that were assigned to a peer, over several connections if they are large."""
        parts = [part for part in self._replica if part.donor == donor and part.segment in self._asking[donor]]
        parts = parts[: self._sizes.parts_per_step]
        num_connections = min(len(parts) * self._sizes.values_bytes // CONNECTION_BYTES, len(parts), CONNECTIONS)
        # A peer that only dials out has one connection.
        if not num_connections or donor not in self._node.links.members:
            num_connections = 1
        now = asyncio.get_running_loop().time
        began, heads = now(), {}
        self._asking[donor] = sorted({part.segment for part in parts})
        self._announce()
        try:
            for each in await asyncio.gather(
                *(self._ask(donor, parts[i::num_connections], whole=True) for i in range(num_connections))
            ):
                heads |= each
        finally:
            num_segments = len(self._asking.pop(donor))
            self._num_segments = max(4 * num_segments if now() - began < HELD_SECONDS else num_segments // 2, 1)
            self._announce()
        if any("busy" in head for head in heads.values()):
            await self._switch_donor(donor)

    async def _switch_donor(self, donor: str) -> None:
        """Turn to the next peer that has the parts. If there is none, ask the same again after a pause."""
        for part in self._replica:
            if part.donor == donor:
                holders = sorted(self._peers.awaited(part.segment) | {donor})
                part.donor = holders[(holders.index(donor) + 1) % len(holders)]
        self._asking[donor] = []
        try:
            await asyncio.sleep(self._pause)
        finally:
            del self._asking[donor]

    async def compare(self, peer: str, parts: list[Part]) -> dict[Part, int]:
        """Compare the versions of parts with a peer, and take the outer steps that this island has missed.

        Returns the peer's `served_tick` for each part that it has answered for.
        """
        heads = await self._ask(peer, parts, whole=False)
        return {part: head["served"] for part, head in heads.items() if messages.is_tick(head.get("served"))}

    async def _ask(self, peer: str, parts: list[Part], *, whole: bool) -> dict[Part, Head]:
        """Request the missed outer steps of parts, or with `whole` also full copies. Return each part's header."""
        stamps, heads = {part: part.stamp for part in parts}, {}
        wanted = [[part.segment, part.row, stamp] for part, stamp in stamps.items()]
        try:
            async with self._node.ask(peer, "repair", parts=wanted, whole=whole) as (conversation, _):
                for part, stamp in stamps.items():
                    heads[part] = await self._receive_part(conversation, peer, part, stamp)
                    if whole and part.donor == peer and "busy" not in heads[part]:
                        part.donor = ""
        except LinkError as error:
            self._node.record_failure(peer, error)
            for part in self._replica:
                if part.donor == peer:
                    part.donor = ""  # the part's next outer step will reveal another donor
        return heads

    async def _receive_part(self, conversation: Conversation, donor: str, part: Part, stamp: Stamp | None) -> Head:
        """Receive and store one part's missed outer steps or its full copy, and return the header."""
        message_bytes, values_bytes = self._sizes.message_bytes, self._sizes.values_bytes
        now = asyncio.get_running_loop().time
        max_bytes = values_bytes + self._sizes.num_means * message_bytes
        deadline = now() + MAX_WORKING_PATIENCES * self._node.patience
        head, body = await conversation.receive(max_bytes)
        while "wait" in head and now() < deadline:  # keep-alives, while the donor's loop copies the part
            head, body = await conversation.receive(max_bytes)
        whole = messages.parse_stamp(head.get("whole"))  # the stamp of a full copy, which then begins the body
        if whole is None:
            (reply,) = messages.parse_replies(head.get("replies"), [stamp], body, message_bytes)
            await self._updates.take_replies({part: reply}, donor)
            return head
        if len(body) < values_bytes:
            raise LinkError(f"a part must have {values_bytes} bytes, got {len(body)}")
        (reply,) = messages.parse_replies(head.get("replies"), [whole], body[values_bytes:], message_bytes)
        values, ledger = np.frombuffer(body, np.uint8, values_bytes), messages.parse_ledger(head.get("ledger"))
        await self._updates.take_whole(part, whole, ledger, values, head.get("crc"), reply, donor)
        return head

    # Answering

    async def answer(self, conversation: Conversation, head: Head) -> None:
        """Send a peer the outer steps that it has missed, or full copies of parts where these do not suffice."""
        node = self._node
        try:
            wanted = self._parse_requested_parts(head.get("parts"))
        except LinkError as error:
            node.links.record_error(head["from"], f"it was refused: {error}", "refused")
            await conversation.send(node.hello() | {"refused": str(error)})
            return
        await conversation.send(node.hello())
        for part, theirs in wanted.items():
            part.compare(theirs, head["from"])
        needed = [part for part, theirs in wanted.items() if head.get("whole") is True and _needs_whole(part, theirs)]
        with self._copies.ordered(needed[: self._sizes.parts_per_step]) as futures:
            await self._wait_for_copies(conversation, futures.values())
            copies = {part: future.result() for part, future in futures.items() if future.done()}
        for part, theirs in wanted.items():
            if not await self._send_whole(conversation, part, copies.pop(part, None)):
                reply = messages.reply_to(part, theirs)
                reply_head = {"replies": [reply.as_json()], "served": part.served_tick}
                is_busy = part in needed and _needs_whole(part, theirs)  # the peer should try another donor
                await conversation.send(reply_head | {"busy": True} if is_busy else reply_head, *reply.messages)
            await asyncio.sleep(0)  # sending a short message never blocks, so yield to other tasks

    async def _wait_for_copies(self, conversation: Conversation, futures: Collection[asyncio.Future]) -> None:
        """Wait briefly for the training loop to copy the requested parts, and send keep-alives meanwhile."""
        now = asyncio.get_running_loop().time
        while pending := [future for future in futures if not future.done()]:
            seconds = self._copies.offered_at + max(HELD_STEPS * self._node.stats.interval, self._pause) - now()
            if seconds < 1e-3:
                return
            if (await asyncio.wait(pending, timeout=min(seconds, self._keep_alive)))[1]:
                await conversation.send({"wait": True})

    async def _send_whole(self, conversation: Conversation, part: Part, copy: Copy | None) -> bool:
        """Send a full copy of a part with the outer steps since. Return False if there is no usable copy."""
        if copy is None:
            return False
        body = await self._node.blocking(copy.body)
        if body[-TRAILER.itemsize :].view(TRAILER)["is_damaged"].item():
            self._updates.drop_damaged(part)
        crc = await self._node.blocking(zlib.crc32, body.data)
        stamp = copy.state.stamp
        reply = messages.reply_to(part, stamp)
        if not reply.means and part.version != stamp.version:  # the devices have yet to catch up
            return False
        head = {"whole": stamp, "ledger": copy.state.ledger, "crc": crc, "replies": [reply.as_json()]}
        await conversation.send(head, body, *reply.messages)
        return True

    def _parse_requested_parts(self, said: Any) -> dict[Part, Stamp | None]:
        segments, wanted = self._replica.segments, {}
        for entry in said if isinstance(said, list) else [said]:
            match entry:
                case [int() as s, int() as row, stamp] if 0 <= s < len(segments) and 0 <= row < len(segments[s]):
                    wanted[segments[s][row]] = messages.parse_stamp(stamp)
                case _:
                    raise LinkError(f"there is no part {printable(entry)}")
        return wanted


def _needs_whole(part: Part, theirs: Stamp | None) -> bool:
    """Return whether a peer needs a full copy of a part: ours is better, and no kept outer steps lead to it."""
    ours = part.stamp
    return ours is not None and (theirs is None or (ours.rank > theirs.rank and not part.means_since(theirs.version)))
