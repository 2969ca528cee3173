"""Encodes batches in parallel. Chat templates run in Python, so this needs subprocesses instead of threads.

`multiprocessing` would either fork JAX's threads, or run the user's script again in each process.
"""

import collections
import contextlib
import os
import pathlib
import pickle
import select
import subprocess
import sys
import time
from collections.abc import Callable

from crossover_jax.finetuning.data.documents.encoder import Batch, Encoded, Encoder, Masked

MAX_PROCESSES = 8  # about as many as one reader can feed
START_AFTER_SECONDS = 2.0  # start subprocesses after this many CPU seconds on chats, which is about their startup time


class Pool:
    """Encodes batches, and passes the results to `consume` in order. It works inline until subprocesses are ready."""

    def __init__(self, encoder: Encoder, consume: Callable[[Encoded], None], scratch: pathlib.Path):
        self._encoder = encoder
        self._consume = consume
        self._encoder_file = scratch / "encoder"
        self._seconds = 0.0
        self._processes: list[_Process] | None = None
        self._starting: list[_Process] = []
        self._idle: list[_Process] = []
        self._busy: collections.deque[tuple[_Process, Batch]] = collections.deque()

    def submit(self, batch: Batch) -> None:
        """Encode a batch in a subprocess, or in this process if none is ready yet."""
        for process in [process for process in self._starting if process.is_ready()]:
            self._starting.remove(process)
            self._idle.append(process)
        if not self._idle and not self._busy:
            self._encode_here(batch)
            return
        try:
            request = pickle.dumps(batch)
        except RecursionError:  # JSON may nest more deeply than pickle can
            self.finish()
            self._encode_here(batch)
            return
        oldest = None if self._idle else self._receive_oldest()
        process = self._idle.pop()
        process.send(request)
        self._busy.append((process, batch))
        if oldest is not None:
            self._consume(oldest)

    def finish(self) -> None:
        """Wait for all batches so far."""
        while self._busy:
            self._consume(self._receive_oldest())

    def close(self) -> None:
        for process in self._processes or ():
            process.close()
        self._encoder_file.unlink(missing_ok=True)

    def _receive_oldest(self) -> Encoded:
        """Wait for the oldest pending batch, and return its result.

        A subprocess that failed or was killed gives no result. The batch is then encoded in this process, which raises
        any error again.
        """
        process, batch = self._busy.popleft()
        self._idle.append(process)
        return process.receive() or self._encoder(batch)

    def _encode_here(self, batch: Batch) -> None:
        """Encode a batch in this process, and start subprocesses once chats have taken long enough."""
        start = time.thread_time()
        encoded = self._encoder(batch)
        if encoded.documents and isinstance(encoded.documents[0], Masked):
            self._seconds += time.thread_time() - start
        self._consume(encoded)
        if self._processes is None and self._seconds > START_AFTER_SECONDS and num_cores() > 1:
            self._processes = []
            self._encoder_file.write_bytes(pickle.dumps(self._encoder))
            with contextlib.suppress(OSError):  # go on with the processes that did start
                for _ in range(min(num_cores(), MAX_PROCESSES)):
                    self._processes.append(_Process(self._encoder_file))
            self._starting = list(self._processes)


def num_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


class _Process:
    """A subprocess that encodes batches. It ends when its stdin closes, so it cannot outlive this process."""

    def __init__(self, encoder_file: pathlib.Path):
        from crossover_jax.trainer.user_code import own_path  # slow to import, and the subprocess does not need it

        settings = {"PYTHONPATH": os.pathsep.join(own_path()), "TOKENIZERS_PARALLELISM": "false"}
        self._child = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, encoder_file],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**os.environ, **settings},
        )
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._input = self._child.stdin
        self._output = self._child.stdout

    def is_ready(self) -> bool:
        """Poll for the subprocess's start signal. This returns True only once."""
        poll = select.poll()
        poll.register(self._output, select.POLLIN)
        return bool(poll.poll(0)) and self._output.read(1) == b"\0"

    def send(self, request: bytes) -> None:
        with contextlib.suppress(BrokenPipeError):
            self._input.write(request)
            self._input.flush()

    def receive(self) -> Encoded | None:
        try:
            return pickle.load(self._output)
        except (EOFError, pickle.UnpicklingError):
            return None

    def close(self) -> None:
        self._child.kill()
        self._child.wait()
        self._output.close()
        with contextlib.suppress(BrokenPipeError):
            self._input.close()


def _serve(encoder_file: str) -> None:
    """Encode pickled batches from stdin to stdout: the main loop of a subprocess."""
    encoder = pickle.loads(pathlib.Path(encoder_file).read_bytes())
    # The first byte is the start signal that `_Process.is_ready` polls for.
    answer = b"\0"
    with contextlib.suppress(EOFError):
        while True:
            sys.stdout.buffer.write(answer)
            sys.stdout.buffer.flush()
            answer = pickle.dumps(encoder(pickle.load(sys.stdin.buffer)))


if __name__ == "__main__":
    _serve(sys.argv[1])
