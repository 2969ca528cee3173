"""Conversations between islands: messages of a small JSON head and a body of bytes, over TCP with mutual TLS.

A conversation is one request with all messages that follow from it. `Tcp.connect` begins one, on a pooled connection if
possible, and `Tcp.serve` answers those of peers.
"""

import asyncio
import collections
import contextlib
import functools
import ipaddress
import logging
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, NamedTuple, Protocol, runtime_checkable

from crossover_jax.islands.network.stream import CHUNK, Head, LinkError, Stream, as_link_error

log = logging.getLogger("crossover_jax.islands")
MAX_PENDING_CONNECTIONS = 64  # the maximum number of accepted connections that have not sent a header yet
# Connections answered at once: each takes a file descriptor, and a process often has only 1024.
MAX_OPEN_CONNECTIONS = 512
HOSTS = 64  # hosts whose last refusal is remembered
MAX_IDLE_CONNECTIONS = 64  # the size of the pool of idle connections


@runtime_checkable
class Conversation(Protocol):
    """Two islands taking turns, on one connection. `peer` is the name in the other's certificate; None without TLS.

    Sending and receiving raise `LinkError`, at the latest when nothing has moved for the transport's time-out.
    """

    peer: str | None

    async def send(self, head: Head, *body: Any) -> None:
        """Send a message; each part of the body is anything with a contiguous buffer."""

    async def receive(self, longest: int = 0) -> tuple[Head, bytearray]:
        """Return the next message. If its body is longer than `longest` bytes, it is refused before it is read."""

    def packets(self) -> tuple[int, int]:
        """Return the packets sent and retransmitted since the last call; zeros if that is unknown."""


@runtime_checkable
class Transport(Protocol):
    """How islands reach each other: what `Island` needs of a network, and what a test can replace."""

    async def serve(self, answer: Callable[[Conversation], Awaitable[None]]) -> str:
        """Answer every conversation that others begin; returns the address for them."""

    def connect(self, address: str, name: str | None) -> contextlib.AbstractAsyncContextManager[Conversation]:
        """Begin a conversation, with the island `name` if given. If the block ends without an error, it is complete."""

    async def close(self) -> None:
        """Stop answering."""


class Tls(NamedTuple):
    """Files of one run's certificate authority, and of one island's certificate and key.

    They are read again when they change, so that a certificate can be renewed while the island runs.
    """

    ca: str
    certificate: str
    key: str

    @classmethod
    def of(cls, directory: str, name: str) -> "Tls":
        """Find an island's files in a folder of `crossover-jax islands keys`. Raises `ValueError` if one is missing."""
        tls = cls(*(os.path.join(directory, file) for file in ("ca.crt", f"{name}.crt", f"{name}.key")))
        for path in tls:
            if not os.path.isfile(path):
                raise ValueError(
                    f"TLS of {name!r} needs the file {path}, which is missing: make it with `python -m crossover_jax "
                    f"islands keys {directory} {name}`."
                )
        return tls

    def context(self, *, server: bool, check_name: bool = True) -> ssl.SSLContext:
        """Return a TLS 1.3 context that requires certificates of the run's authority on both sides."""
        return _load_ssl_context(self, server, check_name, tuple(os.stat(path).st_mtime_ns for path in self))


@functools.lru_cache(64)  # loading blocks the network thread for a millisecond
def _load_ssl_context(tls: Tls, server: bool, check_name: bool, changed: tuple[int, ...]) -> ssl.SSLContext:
    """Build an SSL context. `changed`, the files' modification times, serves only to invalidate the cache."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(tls.ca)
    context.load_cert_chain(tls.certificate, tls.key)
    context.check_hostname = check_name and not server
    context.verify_mode = ssl.CERT_REQUIRED
    return context


class Tcp:
    """Conversations over TCP: with mutual TLS, or in plain text where `tls` is None.

    A connection is kept for the next conversation with the same peer: a new one costs one more round trip, two with
    TLS, and starts slowly. A connection is closed after being idle for half of `timeout`, and after ten minutes.

    `bind` is the "host:port" of one interface; port 0 takes any free port. A conversation has failed if 256 KiB do not
    get through within `timeout` seconds; a slow link is not a dead one. `refused` says for each host why its last
    connection was refused, until one is accepted. Raises `ValueError` for an address of all interfaces.
    """

    def __init__(self, bind: str, *, tls: Tls | None, timeout: float = 10.0):
        self.host, self.port = split_address(bind)
        if self.host in ("", "0.0.0.0", "::", "*"):  # other spellings are found by `serve`
            raise ValueError(_BAD_BIND_MESSAGE.format(bind, "all of them"))
        self.tls, self.timeout = tls, timeout
        # asyncio does not send OpenSSL's alerts to the other side.
        self._no_reply_hint = ": it may have refused our certificate" if tls else ""
        self.refused: dict[str, str] = {}
        self.sent_bytes: collections.Counter[str] = collections.Counter()  # of messages, by purpose
        # The remote host of each connection that has sent no header yet, oldest first.
        self._waiting: dict[asyncio.Task, str] = {}
        self._answering: set[asyncio.Task] = set()
        self._ending: set[asyncio.Task] = set()  # tasks that are closing a connection
        # The pool of idle connections, oldest first, each with (address, name, SSL context) and the timer that closes
        # it.
        self._kept: dict[Stream, tuple[Any, asyncio.TimerHandle]] = {}
        self._listener: socket.socket | None = None
        self._accept_retry_timer: asyncio.TimerHandle | None = None  # resumes accepting after an error

    async def serve(self, answer: Callable[[Conversation], Awaitable[None]]) -> str:
        loop = asyncio.get_running_loop()
        family, _, _, _, address = (await loop.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM))[0]
        ip = ipaddress.ip_address(str(address[0]).partition("%")[0])
        if ip.is_unspecified:
            raise ValueError(_BAD_BIND_MESSAGE.format(f"{self.host}:{self.port}", "all of them"))
        # Debian's /etc/hosts maps a host's own name to 127.0.1.1.
        if ip.is_loopback and self.host != str(ip) and "localhost" not in self.host:
            raise ValueError(_BAD_BIND_MESSAGE.format(f"{self.host}:{self.port}", f"{ip}, and only for this machine"))
        self._tls_arguments(server=True)  # errors in the files are raised here
        self._listener = socket.create_server(address, family=family, backlog=1024)
        self._listener.setblocking(False)
        loop.add_reader(self._listener, self._accept, self._listener, answer)
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self._listener.getsockname()[1]}"

    def _accept(self, listener: socket.socket, answer: Callable[[Conversation], Awaitable[None]]) -> None:
        """Accept a connection and serve it in its own task, so that its TLS handshake delays no other connection."""
        loop = asyncio.get_running_loop()
        try:
            sock, (host, *_) = listener.accept()
        except BlockingIOError:
            return
        except OSError as error:  # perhaps all file descriptors are in use
            log.warning("a connection could not be accepted: %s", error)
            loop.remove_reader(listener)
            self._accept_retry_timer = loop.call_later(1.0, loop.add_reader, listener, self._accept, listener, answer)
            return
        if len(self._answering) >= MAX_OPEN_CONNECTIONS:
            sock.close()
            self._record_refusal(host, f"a connection from {host}: {MAX_OPEN_CONNECTIONS} others are being answered")
            return
        task = self._spawn(self._answering, self._serve_connection(sock, host, answer))
        task.add_done_callback(lambda _: sock.close())
        self._waiting[task] = host
        if (
            len(self._waiting) > MAX_PENDING_CONNECTIONS
        ):  # drop the oldest silent connection of the host that has the most
            ((crowded, _),) = collections.Counter(self._waiting.values()).most_common(1)
            oldest = next(task for task, host in self._waiting.items() if host == crowded)
            del self._waiting[oldest]
            oldest.cancel()

    async def _serve_connection(
        self, sock: socket.socket, host: str, answer: Callable[[Conversation], Awaitable[None]]
    ) -> None:
        """Answer requests on an accepted socket until it is closed, fails or stays idle."""
        whom, task, stream = f"a connection from {host}", asyncio.current_task(), None
        assert task is not None

        def on_head() -> None:
            if self._waiting.pop(task, None):
                self.refused.pop(host, None)

        close_timeout = 0.0  # stays 0 if the peer never sends a header, or if this transport is closed
        try:
            with as_link_error(whom, self._no_reply_hint):
                stream = Stream(
                    *await self._open_streams(sock), whom, self.timeout, on_head=on_head, sent=self.sent_bytes
                )
            await answer(stream)
            while await stream.begins():
                await answer(stream)
            close_timeout = self.timeout
        except LinkError as error:
            if task in self._waiting:
                self._record_refusal(host, str(error))
            else:
                close_timeout = self.timeout  # let the last message get through: it may explain the failure
        except Exception:  # an error of ours must not end other conversations
            log.exception("a conversation with %s has failed", host)
        finally:
            self._waiting.pop(task, None)
            if stream:
                await stream.end(close_timeout)

    async def _open_streams(self, sock: socket.socket) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Wrap an accepted socket in asyncio streams, after the TLS handshake if there is one."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=CHUNK, loop=loop)
        protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
        opening = loop.create_task(
            loop.connect_accepted_socket(lambda: protocol, sock, **self._tls_arguments(server=True))
        )
        try:
            transport, _ = await asyncio.shield(opening)
        except asyncio.CancelledError:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)  # if cancelled before its handshake, it would stay open
            (opened,) = await asyncio.gather(opening, return_exceptions=True)
            if isinstance(opened, tuple):
                opened[0].abort()
            raise
        return reader, asyncio.StreamWriter(transport, protocol, reader, loop)

    def _record_refusal(self, host: str, why: str) -> None:
        if self.refused.pop(host, None) != why:  # a scanner must not fill the log
            log.warning("%s", why)
        self.refused[host] = why
        if len(self.refused) > HOSTS:
            del self.refused[next(iter(self.refused))]

    @contextlib.asynccontextmanager
    async def connect(self, address: str, name: str | None):
        whom, has_completed = f"{name} at {address}" if name else address, False
        with as_link_error(whom):
            tls_arguments = self._tls_arguments(server=False, check_name=name is not None)
            context = self._tls_arguments(server=False).get("ssl")  # a new one if the files have changed
            if not (stream := self._take_from_pool(address, name, context)):
                host, port = split_address(address)
                tls_arguments |= {"server_hostname": name or ""} if self.tls else {}
                async with asyncio.timeout(self.timeout):
                    opened = await asyncio.open_connection(host, port, limit=CHUNK, **tls_arguments)
                stream = Stream(*opened, whom, self.timeout, self._no_reply_hint, sent=self.sent_bytes)
        try:
            yield stream
            has_completed = True
        finally:
            if has_completed:  # no unread message is left, so the connection can be reused
                timer = asyncio.get_running_loop().call_later(self.timeout / 2, self._close_in_background, stream)
                self._kept[stream] = (address, name or stream.peer, context), timer
                if len(self._kept) > MAX_IDLE_CONNECTIONS:
                    self._close_in_background(next(iter(self._kept)))
            else:
                self._close_in_background(stream)

    def _take_from_pool(self, address: str, name: str | None, context: ssl.SSLContext | None) -> Stream | None:
        """Take the most recently used idle connection to this peer, if one is still open.

        A connection that was opened without a name is reused for the name in its certificate, which saves a handshake
        during a join.
        """
        for stream, ((kept_address, kept_name, kept_context), _) in reversed(list(self._kept.items())):
            if (kept_address, kept_context) != (address, context) or name not in (None, kept_name):
                continue
            self._kept.pop(stream)[1].cancel()
            if stream.can_be_kept():
                return stream
            self._close_in_background(stream)
        return None

    def _close_in_background(self, stream: Stream) -> None:
        if stream in self._kept:
            self._kept.pop(stream)[1].cancel()
        self._spawn(self._ending, stream.end(self.timeout))

    async def close(self) -> None:
        if self._accept_retry_timer:
            self._accept_retry_timer.cancel()
        if self._listener:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
        for stream in [*self._kept]:
            self._close_in_background(stream)
        await asyncio.sleep(0)  # a task that is cancelled before it has begun closes nothing
        tasks = [*self._answering, *self._ending]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _tls_arguments(self, **how: bool) -> dict[str, Any]:
        """Return asyncio's keyword arguments for TLS; none for plain text."""
        return {"ssl": self.tls.context(**how), "ssl_handshake_timeout": self.timeout} if self.tls else {}

    def _spawn(self, tasks: set[asyncio.Task], coroutine: Coroutine) -> asyncio.Task:
        """Start a task, and keep it in `tasks` until it is done."""
        task = asyncio.get_running_loop().create_task(coroutine)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" into host and port. Raises `ValueError`."""
    host, _, port = address.rpartition(":")
    if not re.fullmatch("[0-9]{1,5}", port) or int(port) > 65535:
        raise ValueError(f'an address must be "host:port" with a port up to 65535, got {address!r}.')
    return host.strip("[]"), int(port)


_BAD_BIND_MESSAGE = (
    "`bind` must name one interface that others reach, got {!r}, which is {}: pass the address at which the other "
    'islands reach this one, as "10.0.3.7:7000".'
)
