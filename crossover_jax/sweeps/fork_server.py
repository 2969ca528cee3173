"""Runs a program again and again, each time in a fork of a process that has already imported its libraries.

Importing the trainer takes as long as a short run of a sweep. multiprocessing's fork server does not fit: there is only
one per process, with one environment, and it imports the caller's main module again.

An instance is one execution of the program. On macOS each instance is a fresh interpreter, because system libraries,
such as the one that looks up proxies, crash in a fork.
"""

import contextlib
import gc
import importlib
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from multiprocessing import connection, reduction
from typing import IO, NamedTuple


class Program(NamedTuple):
    """`python -m module *arguments`."""

    module: str
    arguments: Sequence[str] = ()
    preloaded: Sequence[str] = ()  # modules that it imports; none may start JAX, which does not survive a fork


class ForkServer:
    """Runs one instance of the program at a time. An instance outlives this process."""

    def __init__(self, program: Program, environment: Mapping[str, str]):
        self._program = program
        self._environment = environment
        self._pid: int | None = None  # of the running instance
        self._launch()

    def start(self, arguments: Sequence[str], output: IO[str]) -> None:
        """Start the program in a fork, with further arguments. It inherits `output`, with any lock on it."""
        if self._server.poll() is not None:  # killed, perhaps for memory
            self._connection.close()
            self._launch()
        try:
            self._connection.recv()  # wait for the server's "ready"
        except EOFError:
            raise OSError(f"the process that starts cells has ended with the code {self._server.wait()}.") from None
        self._connection.send([*self._program.arguments, *arguments])
        reduction.send_handle(self._connection, output.fileno(), self._server.pid)
        self._pid = self._connection.recv()

    def wait(self, timeout: float | None = None) -> int | None:
        """Wait for the running program and return its exit code, or None on a timeout or if none is running."""
        if self._pid is None or not self._connection.poll(timeout):
            return None
        self._pid = None
        try:
            return self._connection.recv()
        except EOFError:  # the server was killed, and the instance has ended too
            return self._server.wait()

    def terminate(self) -> None:
        """Send SIGTERM to a running instance."""
        if self._pid is not None and not self._connection.poll():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGTERM)

    def close(self) -> None:
        self._connection.close()
        self._server.kill()
        self._server.wait()

    def _launch(self) -> None:
        """Start the server process, and tell it which modules to import."""
        self._connection, other_end = connection.Pipe()
        with other_end:
            self._server = subprocess.Popen(
                [sys.executable, "-P", __file__, str(other_end.fileno())],
                env=self._environment,
                pass_fds=[other_end.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # so that Ctrl-C reaches an instance once, by `terminate`
            )
        is_fresh = sys.platform == "darwin"
        self._connection.send((self._program.module, [] if is_fresh else self._program.preloaded, is_fresh))


def _serve(client: connection.Connection) -> None:
    """Import the program's libraries, then fork and run it for each request of the client.

    Returns only in an instance, when its program has ended.
    """
    module, preloaded, is_fresh = client.recv()
    os.set_inheritable(client.fileno(), False)
    gc.disable()
    for name in preloaded:
        with contextlib.suppress(ImportError):  # an instance that needs it will say so in its output
            importlib.import_module(name)
    gc.freeze()  # garbage collection in a fork would trigger copy-on-write for these objects
    gc.enable()
    while True:
        client.send("ready")
        arguments, output = client.recv(), reduction.recv_handle(client)
        pid = os.fork()
        if pid == 0:
            client.send(os.getpid())
            # The instance keeps this descriptor open, so the client sees EOF only when the instance has ended, even if
            # the server is killed.
            os.set_inheritable(os.dup(client.fileno()), is_fresh)
            return _run(module, arguments, output, is_fresh)
        os.close(output)
        client.send(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


def _run(module: str, arguments: Sequence[str], output: int, is_fresh: bool) -> None:
    """Run a module as `__main__` in this fork, with stdout and stderr redirected to `output`."""
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
        os.dup2(output, stream.fileno())
    os.close(output)
    if is_fresh:
        os.execv(sys.executable, [sys.executable, "-P", "-m", module, *arguments])
    if "numpy.random" in sys.modules:  # else all instances would draw the same from its global generator
        sys.modules["numpy.random"].seed()
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _serve(connection.Connection(int(sys.argv[1])))
