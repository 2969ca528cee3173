"""SIGTERM ends all processes of a run after the same step."""

import itertools
import signal
import threading

import jax
from jax.experimental import multihost_utils

PREEMPTED = 75  # exit code, EX_TEMPFAIL: start the same command again


class Preemption:
    """Inside this context, SIGTERM asks all processes to end after the same step.

    A second SIGTERM ends a single process at once. With many, JAX's coordination service receives the signals as soon
    as the processes have joined, and agrees on the step. Further signals then do nothing, because the first one of a
    process may come after those of the others.
    """

    _numbers = itertools.count(1)  # of the calls that ask JAX, in all runs of this process

    def __init__(self) -> None:
        self._asked = False

    def __enter__(self) -> "Preemption":
        self._handles = jax.process_count() == 1 and threading.current_thread() is threading.main_thread()
        if self._handles:
            self._before = signal.signal(signal.SIGTERM, self._ask)
        return self

    def __exit__(self, *_: object) -> None:
        if self._handles:
            signal.signal(signal.SIGTERM, self._before)

    def reached(self, step: int) -> bool:
        """Whether the run must end after `step`; all processes return True for the same step."""
        del step
        if jax.process_count() > 1 and not self._asked:
            # JAX agrees on the number after the highest that a process has named, and waits for exactly this one. So
            # name every number from 1 on: a period leaves steps out, and a resumed run does not begin with step 1.
            self._asked = multihost_utils.reached_preemption_sync_point(next(self._numbers))
        return self._asked

    def _ask(self, *_: object) -> None:
        self._asked = True
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
