"""Runs users' commands in POSIX sessions, so that signals reach their children. It needs only the standard library."""

import math
import os
import signal
import subprocess
from collections.abc import Sequence
from typing import Any

from crossover_jax.trainer.launch.supervisor import ProcessGroup

# A shell script that kills the process group $0 once its stdin closes. That happens when the launcher dies, even by
# SIGKILL.
WATCHDOG = 'read -r line; kill -s KILL -- "-$0"'


class Sessions(ProcessGroup):
    """Starts each command in its own session, as `torchrun` does, so that signals get past wrapper scripts."""

    interrupt = signal.SIGINT  # a program may save in `except KeyboardInterrupt`

    def __init__(self) -> None:
        super().__init__()
        self._watchdogs: dict[int, subprocess.Popen] = {}  # by the id of the process group
        self._is_stopping = False

    def start(self, command: Sequence[str], **options: Any) -> subprocess.Popen:
        """Start a command in a new session, with a watchdog that kills it if the launcher dies."""
        process = super().start(command, start_new_session=True, **options)
        self._watchdogs[process.pid] = subprocess.Popen(
            ["/bin/sh", "-c", WATCHDOG, str(process.pid)],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        return process

    def poll(self, *, grace: float = math.inf) -> bool:
        """Return whether all commands have ended, and if so kill the processes that they left behind."""
        has_ended = super().poll(grace=grace)
        # A wrapper script dies of a signal at once, while its child may still be saving. Signal 0 tests for survivors.
        if not has_ended or (self._is_stopping and any(_signal_group(group, 0) for group in self._watchdogs)):
            return False
        self.kill()
        return True

    def send_signal(self, number: int) -> None:
        self._is_stopping = number in (signal.SIGTERM, signal.SIGINT)
        for group in self._watchdogs:
            _signal_group(group, number)

    def kill(self) -> None:
        super().kill()
        while self._watchdogs:
            _, watchdog = self._watchdogs.popitem()
            watchdog.kill()
            watchdog.communicate()


def _signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group, and return False if it has no process left."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):  # macOS refuses to signal zombies
        return False
    return True
