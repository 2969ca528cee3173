"""A transport around an island's own, which sees the windows of its conversations."""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, cast

from benchmarks.faults.control import BETWEEN, FIRST, IDLE, RECEIVING, SENDING, Control
from crossover_jax.islands.gossip.ledger import COMMITTED
from crossover_jax.islands.network.stream import Head, Stream
from crossover_jax.islands.network.transport import Conversation, Tcp
from crossover_jax.islands.outer.sizes import MOST_MEANS

QUIET = 0.02  # seconds without a conversation that count as idle
Answer = Callable[[Conversation], Awaitable[None]]


class Watched:
    """TCP that tells `control` of each window and of each committed exchange, and changes no byte."""

    def __init__(self, tcp: Tcp, control: Control):
        self._tcp = tcp
        self._control = control
        self._open = 0  # conversations
        self.refused = tcp.refused  # for the island's status
        self.sent_bytes = tcp.sent_bytes

    async def serve(self, answer: Answer) -> str:
        async def watched_answer(stream: Any) -> None:
            with self._counted():
                await answer(WatchedConversation(stream, self._control))

        return await self._tcp.serve(watched_answer)

    @contextlib.asynccontextmanager
    async def connect(self, address: str, name: str | None) -> AsyncIterator[Conversation]:
        with self._counted():
            async with self._tcp.connect(address, name) as stream:
                conversation = WatchedConversation(stream, self._control)
                yield conversation
        if conversation.has_committed:  # the island enters it in its ledger before the loop goes on
            asyncio.get_running_loop().call_soon(self._control.hit, BETWEEN)

    async def close(self) -> None:
        await self._tcp.close()

    @contextlib.contextmanager
    def _counted(self) -> Iterator[None]:
        self._open += 1
        try:
            yield
        finally:
            self._open -= 1
            asyncio.get_running_loop().call_later(QUIET, self._hit_if_idle)

    def _hit_if_idle(self) -> None:
        if not self._open:
            self._control.hit(IDLE)


class WatchedConversation:
    """Either side of a conversation, read as the islands' `Node` defines it. An exchange's bodies are a segment's."""

    def __init__(self, stream: Stream, control: Control):
        self._stream = stream
        self._control = control
        self._request: Head = {}  # the first message, whoever sent it
        self._has_sent_segment = False
        self.peer = stream.peer
        self.has_committed = False

    @property
    def _is_exchange(self) -> bool:
        return self._request.get("do") in ("exchange", "outer")

    async def send(self, head: Head, *body: Any) -> None:
        self._request = self._request or head
        if self._is_exchange:  # an answer to "outcome" only repeats what was decided here before
            self._record_if_committed(head)
        stream = self._stream
        if self._is_exchange and body and self._control.is_aimed(SENDING):
            # On the stream itself, which writes short messages later. Beyond the half, this writer does nothing.
            stream.writer = cast(Any, HalfWriter(stream.writer, self._control, size=sum(part.nbytes for part in body)))
        await stream.send(head, *body)
        self._has_sent_segment |= self._is_exchange and bool(body)
        if self._has_sent_segment and not self._control.exchanged:
            self._control.hit(FIRST)

    async def receive(self, longest: int = 0) -> tuple[Head, bytearray]:
        stream = self._stream
        if self._is_exchange and longest and self._control.is_aimed(RECEIVING):
            # Of the means that an answer to "outer" may have, it has one as a rule.
            size = longest // MOST_MEANS if self._request["do"] == "outer" else longest
            stream = copy.copy(stream)
            stream.reader = cast(Any, HalfReader(stream.reader, self._control, size=size))
        head, body = await stream.receive(longest)
        self._request = self._request or head
        self._record_if_committed(head)
        # Owning a part shows no work of this life, and nor do older means.
        if self._has_sent_segment and self._has_counted(head.get("replies", ())):
            self.has_committed = True
            self._control.record_exchange(f"{self._request['from']}:{self._request['request'][0]}")
        return head, body

    def packets(self) -> tuple[int, int]:
        return self._stream.packets()

    def _record_if_committed(self, head: Head) -> None:
        if head.get("outcome") == COMMITTED:
            self.has_committed = True
            self._control.record_exchange(self._request["id"])

    def _has_counted(self, replies: Any) -> bool:
        """Whether a mean of these replies has the work of the island that asked."""
        return any(self._request["from"] in work for _, means in replies for *_, (work, _), _ in means)


class HalfWriter:
    """A stream writer that triggers the hit when half of `size` bytes have been passed to the system."""

    def __init__(self, writer: asyncio.StreamWriter, control: Control, size: int):
        self._writer = writer
        self._control = control
        self._until_half = size // 2

    def write(self, data: bytes | memoryview) -> None:
        first = self._until_half
        self._until_half -= len(data)
        if 0 <= first < len(data):
            self._writer.write(data[:first])
            self._control.hit(SENDING)
            data = data[first:]
        self._writer.write(data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)


class HalfReader:
    """A stream reader that triggers the hit when half of `size` bytes have arrived."""

    def __init__(self, reader: asyncio.StreamReader, control: Control, size: int):
        self._reader = reader
        self._control = control
        self._until_half = size // 2

    async def readexactly(self, size: int) -> bytes:
        first = self._until_half
        self._until_half -= size
        if not 0 <= first < size:
            return await self._reader.readexactly(size)
        begun = await self._reader.readexactly(first)
        self._control.hit(RECEIVING)
        return begun + await self._reader.readexactly(size - first)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)
