"""Starts, watches and ends child processes. It needs the standard library only."""

import contextlib
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Self

POLL_SECONDS = 0.05  # seconds; processes that fail within one interval count as failing at once
# On Linux a process can ask to be killed when its parent dies, so not even SIGKILL leaves processes behind. The child
# asks for it itself, before it becomes the command. `preexec_fn` would run between fork and exec, where threads of an
# imported JAX may hold locks.
DIE_WITH_PARENT = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
    signal.signal(ignored_by_python, signal.SIG_DFL)
if os.getppid() == int(sys.argv[1]):
    os.execvp(sys.argv[2], sys.argv[2:])
"""


class ProcessGroup:
    """Child processes that end together: none outlives the `with` block or, on Linux, the thread that started it.

    `processes` lists the children in the order of their start. `first_failures` maps the index of the first child that
    failed to its return code. It has several entries if several children failed between two polls.

    >>> with ProcessGroup() as group:
    ...     sleeper = group.start(["sleep", "600"])
    ...     failing = group.start(["sh", "-c", "exit 3"])
    ...     group.wait(grace=0)
    True
    >>> group.first_failures, sleeper.returncode
    ({1: 3}, -9)
    """

    interrupt = signal.SIGTERM  # what the processes are sent after Ctrl-C

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen] = []
        self.first_failures: dict[int, int] = {}
        self._failed_at = math.inf

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self, command: Sequence[str], **options: Any) -> subprocess.Popen:
        """Start one more process, with the options of `subprocess.Popen`."""
        if sys.platform == "linux":
            command = [sys.executable, "-I", "-S", "-c", DIE_WITH_PARENT, str(os.getpid()), *command]
        process = subprocess.Popen(command, **options)
        self.processes.append(process)
        return process

    def poll(self, *, grace: float = math.inf) -> bool:
        """Whether all processes have ended. Kills those that are alive `grace` seconds after the first failure."""
        codes = [process.poll() for process in self.processes]
        if any(codes) and not self.first_failures:
            self.first_failures = {index: code for index, code in enumerate(codes) if code}
            self._failed_at = time.monotonic()
        if self.first_failures and time.monotonic() - self._failed_at >= grace:
            self.kill()
            return True
        return None not in codes

    def wait(self, *, grace: float = math.inf, timeout: float = math.inf) -> bool:
        """`poll` until all processes have ended; False if some are still alive after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while not self.poll(grace=grace):
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_SECONDS)
        return True

    def send_signal(self, number: int) -> None:
        """Send a signal to the processes that are alive."""
        for process in self.processes:
            process.send_signal(number)

    def kill(self) -> None:
        """Kill all processes at once, and wait until they are gone."""
        self.send_signal(signal.SIGKILL)
        for process in self.processes:
            process.wait()

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend all processes with SIGSTOP for the duration of the block."""
        self.send_signal(signal.SIGSTOP)
        try:
            for process in self.processes:
                with contextlib.suppress(ChildProcessError):  # it has already ended
                    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            yield
        finally:
            self.send_signal(signal.SIGCONT)


class Terminations:
    """Inside this context, SIGTERM and Ctrl-C do not end this process: they are counted in `received`, to be passed on.

    After Ctrl-C, the context ends by raising `KeyboardInterrupt`.
    """

    def __init__(self) -> None:
        self.received = 0
        self._passed_on = 0
        self._is_interrupted = False

    def __enter__(self) -> Self:
        numbers = [signal.SIGTERM]
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:  # as in a shell's background job
            numbers.append(signal.SIGINT)
        self._handlers_before = {number: signal.signal(number, self._count) for number in numbers}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers_before.items():
            signal.signal(number, handler)
        if self._is_interrupted:
            raise KeyboardInterrupt

    def pass_on(self, groups: Iterable[ProcessGroup]) -> None:
        """Forward a newly received signal to the child processes; any after the first as SIGKILL."""
        if self._passed_on == self.received:
            return
        for group in groups:
            first = group.interrupt if self._is_interrupted else signal.SIGTERM
            group.send_signal(signal.SIGKILL if self._passed_on else first)
        self._passed_on += 1

    def _count(self, number: int, _: object) -> None:
        """Count a received SIGTERM or SIGINT."""
        self._is_interrupted |= number == signal.SIGINT
        self.received += 1


def exit_code(code: int) -> int:
    """Convert a subprocess's return code to the exit code that a shell would report.

    >>> exit_code(75), exit_code(-9)
    (75, 137)
    """
    return code if code >= 0 else 128 - code
