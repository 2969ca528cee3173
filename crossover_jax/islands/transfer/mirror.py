"""A state that the first host receives, passed to all hosts piece by piece. Each keeps only its own shards."""

import concurrent.futures
import contextlib
import json
import queue
from collections.abc import Callable
from typing import Any

from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.transfer.hosts import Hosts
from crossover_jax.islands.transfer.state import Pieces, Receiver, Spoiled

HEARTBEAT = 5.0  # seconds between keep-alive broadcasts, without which the other hosts' collectives would time out


class MirroredReceiver(Receiver):
    """Receives a peer's state on all hosts of an island.

    Each host has an instance. The download calls that of the first host, which queues each call. `serve` broadcasts the
    queued calls, so that all hosts run them in the same order.
    """

    def __init__(self, like: Pieces, hosts: Hosts, progress: Callable[[int, int], Any] | None, *, replace: bool):
        super().__init__(like, replace=replace, progress=progress if hosts.is_first else None)
        self._hosts = hosts
        self._calls: queue.SimpleQueue[tuple[Head, bytes | bytearray, concurrent.futures.Future] | None]
        self._calls = queue.SimpleQueue()
        self._has_stopped: concurrent.futures.Future[None] = concurrent.futures.Future()

    def begin(self, description: Head, first: int = 0) -> list[int]:
        """Prepare all hosts for a download, and return each piece's size in bytes."""
        return self._call({"do": "begin", "first": first}, json.dumps(description).encode())

    def take(self, number: int, body: bytearray) -> None:
        """Store a received piece on all hosts."""
        self._call({"do": "take", "number": number}, body)

    def end(self, received: Any) -> None:
        """Store the tree's scalars on all hosts, which completes the download."""
        self._call({"do": "end"}, json.dumps(received).encode())

    def serve(self, transfer: concurrent.futures.Future | None) -> None:
        """Replay the first host's calls in every host's training thread, until its `transfer` is done."""
        if transfer is not None:
            transfer.add_done_callback(lambda _: self._calls.put(None))
        try:
            self._serve()
        finally:
            self._has_stopped.set_result(None)

    def _serve(self) -> None:
        """Broadcast each queued call from the first host and run it, until told to stop."""
        while True:
            call = {"do": "wait"}, b"", concurrent.futures.Future()
            with contextlib.suppress(queue.Empty):
                call = self._calls.get(timeout=HEARTBEAT) if self._hosts.is_first else call
            head, body, result = call or ({"do": "stop"}, b"", concurrent.futures.Future())
            head, body = self._hosts.broadcast(head | {"body": len(body)}, body)
            if head["do"] == "stop":
                return
            try:
                result.set_result(self._dispatch(head, bytearray(body.data)))
            except Exception as error:  # pass it to the download on the first host, which decides how to go on
                if not self._hosts.is_first and not isinstance(error, LinkError | Spoiled):
                    raise  # an error of this host alone, such as running out of memory
                result.set_exception(error)

    def _call(self, head: Head, body: bytes | bytearray) -> Any:
        """Queue a call for all hosts to run, and wait for its result."""
        result = concurrent.futures.Future()
        self._calls.put((head, body, result))
        concurrent.futures.wait([result, self._has_stopped], return_when=concurrent.futures.FIRST_COMPLETED)
        if not result.done():  # after Ctrl-C
            raise LinkError("this island has stopped joining")
        return result.result()

    def _dispatch(self, head: Head, body: bytearray) -> Any:
        """Run the method of `Receiver` that a broadcast call names."""
        match head["do"]:
            case "begin":
                return super().begin(json.loads(body), head["first"])
            case "take":
                return super().take(head["number"], body)
            case "end":
                return super().end(json.loads(body))
        return None
