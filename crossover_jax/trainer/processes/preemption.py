"""Stops all processes of a run at the same point after SIGTERM or Ctrl-C.

A signal normally only records a request, which the training loop checks by `Preemption.poll`. During "set-up" (reading
data and compiling) there is nothing to save, so the run stops as soon as it can.

An evaluation stops at its next batch, and the next start repeats it.
"""

import contextlib
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from crossover_jax.commands.exits import PREEMPTED, exit_at_once
from crossover_jax.trainer.processes.agreement import any_process, barrier
from crossover_jax.trainer.processes.arrays import fetch
from crossover_jax.trainer.processes.log import is_first, say

POLL_SECONDS = 0.1  # seconds between checks for a signal during set-up
GRACE_SECONDS = 5.0  # seconds between a signal during set-up and a forced exit
SET_UP_MESSAGE = "ended by SIGTERM during set-up: nothing is lost, the same command goes on."


class Preempted(Exception):
    """The run was told to end, and the same command resumes it."""


class Interrupted(Preempted, KeyboardInterrupt):
    """The run was ended by Ctrl-C, so nothing should restart it automatically."""


class SetUpPreempted(Preempted):
    """The run was told to end during set-up. Another thread may still be compiling."""


class _Interrupt(KeyboardInterrupt):
    """Raised by the signal's handler. Libraries and asyncio let only this kind of exception through."""


class Preemption:
    """Inside this context, SIGTERM asks all processes to end at the same point.

    A second SIGTERM ends a single process at once. With several processes, JAX's coordination service receives the
    signals as soon as the processes have joined, and agrees on the point. Further signals then do nothing, because one
    process may get its first signal later than the others.

    Ctrl-C does what SIGTERM does. During set-up, and the second time, it raises a plain `KeyboardInterrupt`.
    After set-up, the caller's `should_stop` also stops the run, if it returns True on any process.
    """

    _calls = 0  # calls of `reached_preemption_sync_point` so far, over all runs in this process

    def __init__(self, should_stop: Callable[[], bool] | None = None) -> None:
        self._should_stop = should_stop
        self._polls_should_stop = should_stop is not None  # after set-up, true if any process has a `should_stop`
        self._is_stopped_by_caller = False
        self._is_stop_requested = False
        self._handles_sigterm = False
        self._is_setting_up = False
        self._is_ctrl_c = False

    def __enter__(self) -> "Preemption":
        is_main = threading.current_thread() is threading.main_thread()
        self._handles_sigterm = is_main and jax.process_count() == 1
        if self._handles_sigterm:
            self._previous_handler = signal.signal(signal.SIGTERM, self._on_sigterm)
        # A program's own handler stays, and so does a shell's choice to ignore the signal in a background job.
        self._handles_ctrl_c = is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if self._handles_ctrl_c:
            signal.signal(signal.SIGINT, self._on_ctrl_c)
        return self

    def __exit__(self, *_: object) -> None:
        if self._handles_sigterm:
            signal.signal(signal.SIGTERM, self._previous_handler)
        if self._handles_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    @property
    def cause(self) -> str:
        """The name of what has asked this process to end: SIGTERM, Ctrl-C or `should_stop`."""
        if self._is_stopped_by_caller:
            return "`should_stop`"
        return "Ctrl-C" if self._is_ctrl_c else "SIGTERM"

    @property
    def can_be_asked(self) -> bool:
        """Whether anything can tell the run to save and end. Python gives signals only to the main thread."""
        return self._handles_sigterm or self._polls_should_stop or jax.distributed.is_initialized()

    def error(self, message: str) -> Preempted:
        """Return the exception to raise once the state is saved: `Interrupted` after Ctrl-C, or else `Preempted`."""
        return Interrupted(message) if self._is_ctrl_c else Preempted(message)

    def is_stop_agreed(self) -> bool:
        """Whether a signal has requested a stop, and all processes have agreed to stop at this call.

        All processes must call this equally often.
        """
        has_service = jax.distributed.is_initialized() and jax.config.values["jax_enable_preemption_service"]
        if has_service and not self._handles_sigterm and not self._is_stop_requested:
            # JAX picks the highest count that any process has passed, plus one, as the stopping point. Every process
            # must then pass exactly that count, so none may be skipped.
            Preemption._calls += 1
            self._is_stop_requested = multihost_utils.reached_preemption_sync_point(Preemption._calls)
        return self._is_stop_requested

    def poll(self, state: Any = None) -> bool:
        """Whether a signal or the caller's `should_stop` ends the run. `state` is what the devices are computing."""
        if not self.is_stop_agreed() and self._polls_should_stop:
            wants_to_stop = self._should_stop is not None and bool(self._should_stop())
            if any_process(wants_to_stop, after=state):
                self._is_stop_requested = self._is_stopped_by_caller = True
        return self._is_stop_requested

    @contextlib.contextmanager
    def setting_up(self) -> Iterator[None]:
        """Mark a block as set-up, in which nothing needs saving, so SIGTERM raises `Preempted` as soon as it can.

        Reading data and compiling may take longer than a scheduler's notice, and cannot always be interrupted. If the
        block has not ended `GRACE_SECONDS` seconds after the signal, the process exits with `PREEMPTED`.
        """
        try:
            with self._watch_for_sigterm():
                self._is_setting_up = True
                try:
                    yield
                finally:
                    self._is_setting_up = False
                if self._is_ctrl_c:  # its exception was swallowed, as in a callback of the garbage collector
                    raise KeyboardInterrupt
                barrier()  # a process that waits here for a slower one is still watched
        except _Interrupt:
            raise SetUpPreempted(SET_UP_MESSAGE) from None
        except Exception as error:
            if self._is_stop_requested:  # a peer has already exited, or a library has wrapped `_Interrupt`
                raise SetUpPreempted(SET_UP_MESSAGE) from error
            raise
        self._synchronize_call_counts()
        if self._is_stop_requested:
            raise SetUpPreempted(SET_UP_MESSAGE)
        self._polls_should_stop = any_process(self._polls_should_stop)

    def _on_ctrl_c(self, *_: object) -> None:
        """Ask the run to save and stop. During set-up, or the second time, raise `KeyboardInterrupt`."""
        is_second, self._is_ctrl_c = self._is_ctrl_c, True
        if self._is_setting_up or is_second:
            raise KeyboardInterrupt
        if jax.process_count() > 1:
            os.kill(os.getpid(), signal.SIGTERM)  # JAX's preemption service listens only for SIGTERM
        else:
            self._is_stop_requested = True
        with contextlib.suppress(OSError):  # not by `print`, which the signal may have interrupted
            os.write(2, b"\nsaving after this step; another Ctrl-C ends at once\n")

    def _on_sigterm(self, *_: object) -> None:
        """Ask the run to stop, and let a second SIGTERM kill the process."""
        self._is_stop_requested = True
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if self._is_setting_up:
            raise _Interrupt

    @contextlib.contextmanager
    def _watch_for_sigterm(self) -> Iterator[None]:
        """Watch for SIGTERM from a thread, and exit the process if the block does not end soon after it.

        A thread is needed because Python cannot run a signal handler while the main thread is in native code.
        """
        has_ended = threading.Event()
        wakeup_reader, wakeup_writer = socket.socketpair()
        wakeup_reader.setblocking(False)
        wakeup_writer.setblocking(False)

        def has_signal() -> bool:
            with contextlib.suppress(BlockingIOError):
                if signal.SIGTERM in wakeup_reader.recv(64):
                    return True
            return self.is_stop_agreed()

        def watch() -> None:
            while not has_signal():
                if has_ended.wait(POLL_SECONDS):
                    return
            # Process 0 exits last, because it hosts the coordination service, without which the others abort.
            if not has_ended.wait(2 * GRACE_SECONDS if is_first() and jax.process_count() > 1 else GRACE_SECONDS):
                say(SET_UP_MESSAGE)
                exit_at_once(PREEMPTED)

        previous_fd = signal.set_wakeup_fd(wakeup_writer.fileno()) if self._handles_sigterm else None
        thread = threading.Thread(target=watch, name="preemption", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
            if previous_fd is not None:
                signal.set_wakeup_fd(previous_fd)
            wakeup_reader.close()
            wakeup_writer.close()

    def _synchronize_call_counts(self) -> None:
        """Bring all processes to the same number of preemption checks, which their threads made unequally often."""
        if jax.process_count() > 1:
            max_calls, any_stop_requested = fetch(
                np.array([[Preemption._calls, self._is_stop_requested]], np.int32)
            ).max(0)
            self._is_stop_requested = bool(any_stop_requested)
            while not self._is_stop_requested and Preemption._calls < max_calls:
                self.is_stop_agreed()
