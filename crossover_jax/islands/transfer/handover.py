"""The two sides of a conversation in which one island hands a whole tree to another, piece by piece."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.protocol.heads import PARAMS, STATE
from crossover_jax.islands.transfer.state import Batch, Receiver, checksum

SMALLEST_BATCH = 1 << 24  # bytes; a state up to this size is of one step
AT_ONCE = 32  # handovers, each of which holds two batches
WORKING = 60  # times `patience`: how long a donor may say that it is evaluating or saving


class Order(NamedTuple):
    """Pieces that somebody waits for. The future's result is a `Batch`, or the reason why there is none."""

    first: int
    num_bytes: int
    future: asyncio.Future


class Donor:
    """The side that gives. Only the training loop can read its state, so each batch is ordered from the loop.

    A batch is a little more than the link carries in a step, and the next one is ordered while it is sent. `kept` has
    trees that need no loop, because they do not change. Nobody is served after `close`.
    """

    def __init__(self, largest_batch: int):
        self.orders: dict[str, list[Order]] = {STATE: [], PARAMS: []}  # replaced, not changed: the loop reads them
        self.kept: dict[str, Batch] = {}
        self.active = 0
        self._largest_batch = max(largest_batch, SMALLEST_BATCH)
        self._closed = ""

    def next_order(self, what: str) -> tuple[int, int]:
        """First piece and bytes of the oldest order; no bytes if there is none. The training loop calls this."""
        orders = self.orders[what]
        return (orders[0].first, orders[0].num_bytes) if orders else (0, 0)

    def deliver(self, what: str, first: int, batch: Batch | str) -> None:
        """Give a batch to all who wait for its first piece."""
        for order in self.orders[what]:
            if order.first == first and not order.future.done():
                order.future.set_result(batch)
        self.orders[what] = [order for order in self.orders[what] if not order.future.done()]

    def close(self, why: str) -> None:
        """Refuse what is ordered, now and later."""
        self._closed = why
        for what, orders in self.orders.items():
            for order in orders:
                self.deliver(what, order.first, why)

    def _order(self, what: str, first: int, num_bytes: float) -> asyncio.Future:
        future = asyncio.get_running_loop().create_future()
        if what in self.kept:
            future.set_result(self.kept[what])
        elif what not in self.orders or self._closed:
            future.set_result(self._closed or "it has not ended yet")
        else:
            num_bytes = min(max(num_bytes, SMALLEST_BATCH), self._largest_batch)
            self.orders[what] = [*self.orders[what], Order(first, int(num_bytes), future)]
        return future

    async def give(
        self,
        conversation: Conversation,
        what: str,
        waiting: Callable[[], Head],
        last: Callable[[], Head],
        interval: Callable[[], float],
        checksums: Sequence[Any],
    ) -> None:
        """Hand a tree over.

        `waiting` is said every second without a batch, and may be a refusal. `last` goes with the last piece.
        `interval` is the time between two chances to order. A piece is left out if it has the receiver's `checksums`.
        """
        if self.active >= AT_ONCE:
            await conversation.send({"refused": f"it hands something over to {AT_ONCE} others"})
            return
        now = asyncio.get_running_loop().time
        description = None
        first = 0
        rate = 0.0
        self.active += 1
        future = self._order(what, first, 0)
        try:
            while True:
                batch = await _awaited(future, conversation, waiting)
                if isinstance(batch, Batch) and description not in (None, batch.description):
                    batch = "its names, shapes or dtypes have changed on the way"
                if isinstance(batch, str):
                    await conversation.send({"refused": batch})
                    return
                if description is None:
                    description = batch.description
                    await conversation.send({"ready": True} | description)
                known = checksums[first : first + len(batch.pieces)]
                first += len(batch.pieces)
                if batch.values is not None:
                    await _send(conversation, batch, known, lambda values=batch.values: last() | {"values": values})
                    return
                future = self._order(what, first, 1.5 * rate * interval())
                began = now()
                rate = await _send(conversation, batch, known, dict) / max(now() - began, 1e-6)
                del batch  # before the next one is copied
        finally:
            self.active -= 1
            future.cancel()
            if what in self.orders:
                self.orders[what] = [order for order in self.orders[what] if order.future is not future]


async def _awaited(future: asyncio.Future, conversation: Conversation, waiting: Callable[[], Head]) -> Batch | str:
    while not (await asyncio.wait([future], timeout=1.0))[0]:
        head = waiting()
        if "refused" in head:
            return head["refused"]
        await conversation.send(head)  # so that the other side sees that we are still here
    return future.result()


async def _send(conversation: Conversation, batch: Batch, checksums: Sequence[Any], last: Callable[[], Head]) -> int:
    """Send the pieces of a batch; returns their bytes."""
    for number, arrays in enumerate(batch.pieces):
        head = last() if number == len(batch.pieces) - 1 else {}
        if number < len(checksums) and checksums[number] == checksum(arrays):
            await conversation.send(head | {"same": True})
            await asyncio.sleep(0)  # so short a message never waits, and other conversations need their turn
        else:
            await conversation.send(head, *arrays)
    return sum(array.nbytes for arrays in batch.pieces for array in arrays)


async def take(
    receive: Callable[[int], Awaitable[tuple[Head, bytearray]]],
    head: Head,
    what: str,
    receiver: Receiver,
    patience: float,
    blocking: Callable[..., Awaitable[Any]],
    num_checksums: int,
) -> Head:
    """The side that takes, after the first answer `head`; returns the head of the last piece.

    Raises `LinkError`, `Spoiled`, and `ValueError` if the tree has other names, shapes or dtypes.
    """
    now = asyncio.get_running_loop().time

    async def after_waits(longest: int) -> tuple[Head, bytearray]:
        began = now()
        seconds = patience
        while True:
            head, body = await receive(longest)
            if "wait" not in head:
                return head, body
            if head.get("working") is True:
                seconds = patience * WORKING
            if now() - began > seconds:
                raise LinkError(f"{what} was asked for, and not handed over within {seconds:g} s")

    name = head["from"]
    if "ready" not in head:
        head, _ = await after_waits(0)
    if "ready" not in head:
        raise LinkError("an answer that is not in this protocol")
    if head.get("digest") != receiver.digest:
        raise ValueError(
            f"the {what} of island {name!r} must have this one's names, shapes and dtypes, and has others: start all "
            "islands with the same model and optimizer."
        )
    for number, size in enumerate(receiver.begin(head)):
        head, body = await after_waits(size)
        if head.get("same") is True and number < num_checksums:
            body = await blocking(receiver.like.body, number)
        if len(body) != size:
            raise LinkError(f"{what} of {size} bytes was asked for, and {len(body)} have come")
        await blocking(receiver.take, number, body)
    receiver.end(head.get("values"))
    return head
