"""Message framing on one TCP connection. Every wait has a timeout.

A message has 12 bytes with two lengths, then its head (a JSON header), and then its binary body.
"""

import asyncio
import collections
import contextlib
import json
import os
import socket
import ssl
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

Head = dict[str, Any]
LONGEST_HEAD = 1 << 20  # bytes
CHUNK = 1 << 18  # bytes that must get through within one time-out
SHORT_MESSAGE_BYTES = 1 << 16  # bytes of a message that may share a write with others
MAX_CONNECTION_AGE = 600.0  # seconds that a connection may last: a new one checks both certificates again
# The category under which a conversation's traffic is counted, by the request that began it.
PURPOSES = {
    **dict.fromkeys(("exchange", "outcome", "prepare", "outer"), "exchange"),
    **dict.fromkeys(("state", "settings", "repair"), "set_up"),
    **dict.fromkeys(("part", "last parameters", "mean"), "end"),
    "params": "evaluation",
}
DEFAULT_PURPOSE = "logging"
# DiLoCo's messages are so small that plain headers would add 25 % to the traffic. So after the first such request, a
# connection compresses its headers, as one deflate stream in each direction.
DEFLATING_REQUEST = "outer"
DEFLATED_BIT = 1 << 31  # the flag bit in the length of a compressed header


class LinkError(OSError):
    """A conversation has ended early: refused, cut, silent for too long, or not in our protocol."""


class OtherVersion(LinkError):
    """The peer speaks another version of the protocol, so asking again does not help."""


class Stream:
    """Sends and receives messages on one connection. It implements `Conversation`.

    `whom` names the peer in errors. `if_mute` is a hint that is added if the peer hangs up before its first message.
    `on_head` is called for each received header.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        whom: str,
        timeout: float,
        if_mute: str = "",
        on_head: Callable[[], Any] = lambda: None,
        sent: collections.Counter[str] | None = None,
    ):
        self.reader, self.writer, self.timeout, self.if_mute, self.on_head = reader, writer, timeout, if_mute, on_head
        self._begun = b""  # first byte of the next message
        self._packets = 0, 0
        self._sent = collections.Counter() if sent is None else sent  # bytes, by purpose
        self._purpose = DEFAULT_PURPOSE
        self._unwritten: list[Any] = []
        self._deflater: Any = None
        self._inflater = zlib.decompressobj(-zlib.MAX_WBITS)
        self._socket = writer.get_extra_info("socket")
        self._until = asyncio.get_running_loop().time() + MAX_CONNECTION_AGE
        names = (writer.get_extra_info("peercert") or {}).get("subjectAltName", ())  # of a verified certificate
        self.peer = next((name for kind, name in names if kind == "DNS"), None)
        self.whom = self.peer or whom

    def can_be_kept(self) -> bool:
        """Return whether the connection is not too old and, as far as this side knows, still open."""
        is_old = asyncio.get_running_loop().time() >= self._until
        return not (is_old or self.reader.at_eof() or self.writer.is_closing())

    async def begins(self) -> bool:
        """Wait for the peer's next request, and return False if the connection closes or times out first."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(self.timeout):
                self._begun = await self.reader.read(1)
        return bool(self._begun)

    async def send(self, head: Head, *body: Any) -> None:
        self._note_purpose(head)
        coded, flag = json.dumps(head).encode(), 0
        if self._deflater is not None:
            coded, flag = self._deflater.compress(coded) + self._deflater.flush(zlib.Z_SYNC_FLUSH), DEFLATED_BIT
        views = [as_bytes(part) for part in body]
        with as_link_error(self.whom, self.if_mute):
            lengths = struct.pack("!IQ", flag + len(coded), sum(map(len, views)))
            chunks = (view[start : start + CHUNK] for view in views for start in range(0, len(view), CHUNK))
            parts = [lengths + coded, *chunks]
            self._sent[self._purpose] += sum(map(len, parts))
            if self._deflater is not None and sum(map(len, parts)) <= SHORT_MESSAGE_BYTES:
                # Each write would be a packet with its own headers, so messages that follow each other share one.
                self._unwritten += parts
                asyncio.get_running_loop().call_soon(self._flush)
                parts = [b""]
            else:
                self._flush()
            for part in parts:
                self.writer.write(part)
                async with asyncio.timeout(self.timeout):
                    await self.writer.drain()

    def _flush(self) -> None:
        if self._unwritten and not self.writer.is_closing():
            self.writer.write(b"".join(self._unwritten))
        self._unwritten.clear()

    async def receive(self, longest: int = 0) -> tuple[Head, bytearray]:
        with as_link_error(self.whom, self.if_mute):
            async with asyncio.timeout(self.timeout):
                begun, self._begun = self._begun, b""
                lengths = begun + await self.reader.readexactly(12 - len(begun))
            head_bytes, body_bytes = struct.unpack("!IQ", lengths)
            is_deflated, head_bytes = divmod(head_bytes, DEFLATED_BIT)
            if head_bytes > LONGEST_HEAD or body_bytes > longest:
                raise LinkError(
                    f"{self.whom}: a message of {head_bytes} + {body_bytes} bytes where {longest} were expected"
                )
            async with asyncio.timeout(self.timeout):
                coded = await self.reader.readexactly(head_bytes)
            head = json.loads(self._decompress_header(coded) if is_deflated else coded)
            if not isinstance(head, dict):
                raise LinkError(f"{self.whom}: a message whose head is no JSON object")
            self.on_head()
            self._note_purpose(head)
            self.if_mute = ""
            body = bytearray(body_bytes)
            for start in range(0, body_bytes, CHUNK):
                end = min(start + CHUNK, body_bytes)
                async with asyncio.timeout(self.timeout):
                    body[start:end] = await self.reader.readexactly(end - start)
        return head, body

    def _note_purpose(self, head: Head) -> None:
        """Attribute the following bytes to this kind of request, and turn on header compression for DiLoCo."""
        if isinstance(head.get("do"), str):
            self._purpose = PURPOSES.get(head["do"], DEFAULT_PURPOSE)
        if head.get("do") == DEFLATING_REQUEST and self._deflater is None:
            self._deflater = zlib.compressobj(wbits=-zlib.MAX_WBITS)

    def _decompress_header(self, coded: bytes) -> bytes:
        try:
            head = self._inflater.decompress(coded, LONGEST_HEAD + 1)
        except zlib.error as error:
            raise LinkError(f"{self.whom}: a message whose head cannot be inflated") from error
        if len(head) > LONGEST_HEAD:
            raise LinkError(f"{self.whom}: a message whose head inflates to more than {LONGEST_HEAD} bytes")
        return head

    def packets(self) -> tuple[int, int]:
        """Return the packets sent and retransmitted since the last call; zeros if the system does not say."""
        try:
            sock = self.writer.get_extra_info("socket")
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 220)
            # The offsets of segs_out, total_retrans and dsack_dups in struct tcp_info.
            sent, resent, duplicates = (struct.unpack_from("=I", info, at)[0] for at in (136, 100, 216))
            totals = sent, resent - duplicates  # a probe that arrived twice was not lost
        except (AttributeError, OSError, struct.error):  # not Linux
            return 0, 0
        (sent, resent), self._packets = self._packets, totals
        return totals[0] - sent, totals[1] - resent

    async def end(self, seconds: float) -> None:
        """Flush and close the connection. Abort it after `seconds`, because the peer may have stopped reading."""
        try:
            self._flush()
            self.writer.close()
            with contextlib.suppress(OSError):
                async with asyncio.timeout(seconds):
                    await self.writer.wait_closed()
        finally:
            if self._socket is not None and self._socket.fileno() >= 0:  # asyncio cannot abort what it has closed
                self.writer.transport.abort()
            with contextlib.suppress(OSError):
                await self.writer.wait_closed()


def as_bytes(part: Any) -> memoryview:
    """View an array as bytes. Python's own buffers know neither bfloat16 nor arrays without elements."""
    return part.reshape(-1).view(np.uint8).data if isinstance(part, np.ndarray) else memoryview(part).cast("B")


@contextlib.contextmanager
def as_link_error(whom: str, if_ended: str = "") -> Iterator[None]:
    """Turn socket, TLS and parsing errors inside the `with` block into a `LinkError` that names the peer."""
    try:
        yield
    except LinkError:
        raise
    except TimeoutError as error:
        raise LinkError(f"{whom}: nothing moved for the time-out") from error
    except (EOFError, ConnectionResetError, BrokenPipeError) as error:
        raise LinkError(f"{whom}: the connection has ended{if_ended}") from error
    except (OSError, ValueError, RecursionError) as error:
        raise LinkError(f"{whom}: {_describe_error(error)}") from error


def _describe_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in (18, 19, 20):  # an unknown issuer; OpenSSL's own text varies with the peer's chain
            return "its certificate is refused: it is not of this run's authority"
        return f"its certificate is refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError) and error.reason:
        words = error.reason.lower().replace("_", " ")
        return f"it has ended TLS: {words}" if "alert" in words else f"no TLS of this run: {words}"
    if isinstance(error, OSError) and error.errno and error.errno > 0:
        return os.strerror(error.errno).lower()
    return f"{type(error).__name__} {error}"
