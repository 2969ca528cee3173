"""Transfers a whole pytree between islands: `Donor.give` sends it, and `take` receives it.

Such a transfer is a handover. A piece is the content of one message. A batch is the pieces that the training loop
copies to the host in one step, and an order is a request for a batch.

The first connection begins with the tree's description and ends with its last piece. On a fast link the receiver opens
more connections, each of which carries the next unsent piece.
"""

import asyncio
import collections
import contextlib
import functools
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeGuard

import numpy as np

from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.protocol.heads import PARAMS, STATE, printable
from crossover_jax.islands.transfer.state import Batch, Receiver, checksum

SMALLEST_BATCH = 1 << 24  # bytes; a state up to this size is copied in a single step
MAX_HANDOVERS = 32  # the maximum number of concurrent handovers, each of which holds two batches
MAX_WORKING_PATIENCES = 60  # times `patience`: how long a donor may say that it is evaluating or saving
CONNECTIONS = 8  # of one handover: with Linux's default buffers, each carries under 3 MB per round trip
# The bytes per second from which more connections are opened; on a slower link one could time out.
FAST_BYTES_PER_SECOND = 1 << 21

Receive = Callable[[int], Awaitable[tuple[Head, bytearray]]]  # returns the next message, given its maximum size
# Opens another connection, given a handover's number.
Connect = Callable[[int], contextlib.AbstractAsyncContextManager[Receive]]


class Order(NamedTuple):
    """A request to the training loop to copy pieces of a tree. The future gets a `Batch` or an error message."""

    first: int
    num_bytes: int
    future: asyncio.Future


class Donor:
    """Sends this island's state to peers. Only the training loop can read it, so each batch is ordered from there.

    The next batch is ordered while one is sent, and batches grow until the link no longer waits for the loop. A tree
    that was passed to `keep` does not change, so it is served without the loop. After `close`, only that tree is
    served. The network thread owns this object.

    The network's thread owns it.
    """

    def __init__(self, largest_batch: int):
        self.orders: dict[str, list[Order]] = {STATE: [], PARAMS: []}  # replaced, not changed: the loop reads them
        self._kept: dict[str, Batch] = {}
        self.active = 0  # the number of connections that are being served
        self._handovers: dict[tuple[str, int], _Handover] = {}  # by receiver and number
        self._numbers = itertools.count()
        self._largest_batch = max(largest_batch, SMALLEST_BATCH)
        self._closed = ""  # the reason for refusing requests, after `close`

    def next_order(self, what: str) -> tuple[int, int]:
        """Return the first piece and the bytes that the training loop should copy next for a peer; zeros if none."""
        orders = self.orders[what]
        return (orders[0].first, orders[0].num_bytes) if orders else (0, 0)

    def deliver(self, what: str, first: int, batch: Batch | str) -> None:
        """Pass a batch that the training loop has copied to all transfers that wait for its first piece."""
        for order in self.orders[what]:
            if order.first == first and not order.future.done():
                order.future.set_result(batch)
        self.orders[what] = [order for order in self.orders[what] if not order.future.done()]

    def keep(self, what: str, batch: Batch) -> None:
        """Offer peers a tree that no longer changes, such as the final mean, in the place of the previous one."""
        self._kept = {what: batch}

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Count a transfer as `active` for the duration of the `with` block."""
        self.active += 1
        try:
            yield
        finally:
            self.active -= 1

    def close(self, why: str) -> None:
        """Refuse all pending and future requests for the training loop's state."""
        self._closed = why
        for what, orders in self.orders.items():
            for order in orders:
                self.deliver(what, order.first, why)

    def _order(self, what: str, first: int, num_bytes: float) -> asyncio.Future:
        """Ask the training loop to copy about `num_bytes` of a tree from piece `first` on, and return the future."""
        future = asyncio.get_running_loop().create_future()
        if what in self._kept:
            future.set_result(self._kept[what])
        elif what not in self.orders or self._closed:
            future.set_result(self._closed or "it has not ended yet")
        else:
            num_bytes = min(max(num_bytes, SMALLEST_BATCH), self._largest_batch)
            self.orders[what] = [*self.orders[what], Order(first, int(num_bytes), future)]
        return future

    async def give(
        self, conversation: Conversation, request: Head, waiting: Callable[[], Head], last: Callable[[], Head]
    ) -> None:
        """Send a peer the tree that it requests, or add this connection to a transfer that is under way.

        While no batch is ready, the header from `waiting()` is sent every second: a keep-alive or a refusal. The header
        from `last()` goes with the last piece.
        """
        with self.serving():
            if "handover" in request:
                await self._serve_extra_connection(conversation, request, waiting)
            elif len(self._handovers) >= MAX_HANDOVERS:
                await conversation.send({"refused": f"it hands something over to {MAX_HANDOVERS} others"})
            else:
                await self._serve_first_connection(conversation, request, waiting, last)

    async def _serve_first_connection(
        self, conversation: Conversation, request: Head, waiting: Callable[[], Head], last: Callable[[], Head]
    ) -> None:
        """Register a new transfer of a tree, and send it on the connection that has requested it."""
        what, first, checksums = request["do"], request.get("first"), request.get("checksums")
        if what in self._kept or not _is_valid_index(first):
            first = 0
        number = next(self._numbers)
        handover = _Handover(
            functools.partial(self._order, what), first, checksums if isinstance(checksums, list) else []
        )
        self._handovers[request["from"], number] = handover
        try:
            await handover.lead(conversation, waiting, {"first": first, "handover": number}, last)
        finally:
            del self._handovers[request["from"], number]
            handover.close()
            if what in self.orders:
                self.orders[what] = [order for order in self.orders[what] if not order.future.done()]

    async def _serve_extra_connection(
        self, conversation: Conversation, request: Head, waiting: Callable[[], Head]
    ) -> None:
        """Send pieces of a running transfer on one more connection."""
        # Wait for "ready", so that no piece is sent on a connection that the receiver has abandoned.
        await conversation.receive()
        number = request["handover"]
        if _is_valid_index(number) and (handover := self._handovers.get((request["from"], number))):
            await handover.send_pieces(conversation, waiting)
        await conversation.send({"end": True})


class _Handover:
    """One transfer of a tree, from piece `first` on. Pieces that match the receiver's `checksums` are left out.

    `order(first, num_bytes)` orders a batch.
    """

    def __init__(self, order: Callable[[int, float], asyncio.Future], first: int, checksums: Sequence[Any]):
        self._order = order
        self._checksums = checksums
        self._number = first  # of the next piece
        self._pieces: collections.deque[list[np.ndarray]] = collections.deque()
        self._future = order(first, 0)
        self._description: Head | None = None
        self._values: list[Any] | None = None  # the tree's scalars; None until the last batch has been copied
        self._refusal = ""
        self._has_run_dry = False  # a connection has waited for the next batch

    async def lead(
        self, conversation: Conversation, waiting: Callable[[], Head], ready: Head, last: Callable[[], Head]
    ) -> None:
        """Send the tree's description, then pieces, and finally the last piece, on the first connection."""
        await self._await_pieces(conversation, waiting)
        if self._description is not None:
            await conversation.send({"ready": True} | ready | self._description)
        await self.send_pieces(conversation, waiting)
        if self._refusal:
            await conversation.send({"refused": self._refusal})
        else:
            await self._send_next(conversation, last() | {"values": self._values})

    async def send_pieces(self, conversation: Conversation, waiting: Callable[[], Head]) -> None:
        """Send pieces until only the last one is left, or the handover has failed."""
        while True:
            await self._await_pieces(conversation, waiting)
            if self._refusal or (self._values is not None and len(self._pieces) <= 1):
                return
            await self._send_next(conversation, {})

    def close(self) -> None:
        self._refusal = "it has ended"
        self._future.cancel()

    async def _await_pieces(self, conversation: Conversation, waiting: Callable[[], Head]) -> None:
        """Wait until the training loop has copied more pieces, and send keep-alives meanwhile."""
        while not self._pieces and self._values is None and not self._refusal:
            if self._future.done():
                self._enqueue_batch(self._future.result())
                continue
            self._has_run_dry = self._description is not None
            if not (await asyncio.wait([self._future], timeout=1.0))[0]:
                head = waiting()
                if "refused" in head:
                    self._refusal = head["refused"]
                else:
                    await conversation.send(head)  # so that the other side sees that we are still here

    def _enqueue_batch(self, batch: Batch | str) -> None:
        """Queue the pieces of a copied batch for sending, and order the next batch."""
        if isinstance(batch, str):
            self._refusal = batch
        elif self._description not in (None, batch.description):
            self._refusal = "its names, shapes or dtypes have changed on the way"
        elif not batch.pieces:
            self._description, self._refusal = batch.description, f"it has no piece number {self._number}"
        else:
            self._description, self._values = batch.description, batch.values
            self._pieces.extend(batch.pieces)
            if batch.values is None:
                # Double the batch if the link had to wait, and otherwise shrink it a little. A measured rate would be
                # too low, because TCP speeds up only if it has enough to send.
                num_bytes = sum(array.nbytes for arrays in batch.pieces for array in arrays)
                self._future = self._order(
                    self._number + len(batch.pieces), (2 if self._has_run_dry else 0.9) * num_bytes
                )
                self._has_run_dry = False

    async def _send_next(self, conversation: Conversation, head: Head) -> None:
        """Send the next piece, or only a note if the receiver has the same bytes."""
        number, arrays = self._number, self._pieces.popleft()
        self._number += 1
        if number < len(self._checksums) and self._checksums[number] == checksum(arrays):
            await conversation.send(head | {"piece": number, "same": True})
            await asyncio.sleep(0)  # sending so short a message never blocks, so yield to other tasks
        else:
            await conversation.send(head | {"piece": number}, *arrays)


async def take(
    receive: Receive,
    connect: Connect | None,
    head: Head,
    what: str,
    receiver: Receiver,
    *,
    patience: float,
    blocking: Callable[..., Awaitable[Any]],
    first: int,
    num_checksums: int,
) -> Head:
    """Download a peer's tree into `receiver` from piece `first` on, after the peer has answered with `head`.

    Returns the head of the last piece. Raises `LinkError`, `Spoiled`, and `ValueError` if the tree has other names,
    shapes or dtypes.
    """
    name = head["from"]
    if "ready" not in head:
        head, _ = await _skip_keep_alives(lambda: receive(0), what, patience)
    if "ready" not in head or head.get("first") not in (0, first):
        raise LinkError("an answer that is not in this protocol")
    if head.get("digest") != receiver.digest:
        raise ValueError(
            f"the {what} of island {name!r} must have this one's names, shapes and dtypes, and has others: start all "
            "islands with the same model and optimizer."
        )
    first = first if head["first"] else 0  # a tree that no longer changes is always sent whole
    sizes = receiver.begin(head, first)
    inbox = _Inbox(sizes, connect, head.get("handover"))
    last = {}
    try:
        inbox.read(receive, first)
        while receiver.missing:
            head, body = await _skip_keep_alives(inbox.get, what, patience)
            number = head.get("piece")
            if not _is_valid_index(number) or number not in receiver.missing:
                raise LinkError(f"piece {printable(number)} of {what} has come, and was not asked for")
            if head.get("same") is True and number < num_checksums:
                body = await blocking(receiver.like.body, number)
            if len(body) != sizes[number]:
                raise LinkError(f"{what} of {sizes[number]} bytes was asked for, and {len(body)} have come")
            if number == len(sizes) - 1:
                last = head
            await blocking(receiver.take, number, body)
    finally:
        await inbox.close()
    receiver.end(last.get("values"))
    return last


async def _skip_keep_alives(
    receive: Callable[[], Awaitable[tuple[Head, bytearray]]], what: str, patience: float
) -> tuple[Head, bytearray]:
    """Return the next message that is no keep-alive. Raises `LinkError` if it takes too long."""
    now = asyncio.get_running_loop().time
    began = now()
    seconds = patience
    while True:
        head, body = await receive()
        if "wait" not in head:
            return head, body
        if head.get("working") is True:
            seconds = patience * MAX_WORKING_PATIENCES
        if now() - began > seconds:
            raise LinkError(f"{what} was asked for, and not handed over within {seconds:g} s")


class _Inbox:
    """Merges all connections of a handover into one queue, because pieces must be written one at a time."""

    def __init__(self, sizes: Sequence[int], connect: Connect | None, handover: Any):
        self._longest, self._last = max(sizes), len(sizes) - 1
        self._connect = connect if _is_valid_index(handover) else None
        self._handover = handover
        # None marks the end of one connection.
        self._queue: asyncio.Queue[tuple[Head, bytearray] | Exception | None] = asyncio.Queue(1)
        self._tasks: list[asyncio.Task] = []
        self._num_ended = 0

    def read(self, receive: Receive, first: int) -> None:
        """Start a task that reads pieces from the first connection."""
        self._tasks.append(asyncio.create_task(self._run_reader(self._read_first, receive, first)))

    async def get(self) -> tuple[Head, bytearray]:
        """Return the next piece or keep-alive from any connection. Raises the error of a broken one."""
        while self._num_ended < len(self._tasks):
            message = await self._queue.get()
            if isinstance(message, Exception):
                raise message
            if message is not None:
                return message
            self._num_ended += 1
        raise LinkError("all connections have ended, and pieces are missing")

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _run_reader(self, read: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Run a connection's reader, and queue its error or its end."""
        try:
            await read(*args)
        except Exception as error:
            await self._queue.put(error)
        else:
            await self._queue.put(None)

    async def _read_first(self, receive: Receive, number: int) -> None:
        """Queue the first connection's messages, and open more connections if the link is fast."""
        now = asyncio.get_running_loop().time
        began, num_bytes = now(), 0
        while True:
            head, body = await receive(self._longest)
            num_bytes += len(body)
            await self._queue.put((head, body))
            if "wait" in head:
                continue
            if head.get("piece") == self._last:
                return
            number += 1
            if len(self._tasks) == 1 and self._connect and num_bytes >= FAST_BYTES_PER_SECOND * max(now() - began, 1):
                for _ in range(min(CONNECTIONS - 1, self._last - number - 1)):
                    self._tasks.append(asyncio.create_task(self._run_reader(self._read_further, self._connect)))

    async def _read_further(self, connect: Connect) -> None:
        """Open one more connection, and queue its messages until it ends."""
        async with contextlib.AsyncExitStack() as stack:
            try:
                receive = await stack.enter_async_context(connect(self._handover))
            except LinkError:  # the other connections carry its pieces
                return
            while "end" not in (message := await receive(self._longest))[0]:
                await self._queue.put(message)


def _is_valid_index(value: Any) -> TypeGuard[int]:
    return isinstance(value, int) and 0 <= value < 1 << 31
