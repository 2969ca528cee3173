"""Schedules checkpoints by wall-clock time, so that all processes agree with little communication.

A crash loses at most one interval plus one step, or twice that if it interrupts a save.
"""

import time
from collections.abc import Callable

import numpy as np

from crossover_jax.trainer import processes

SAVING_SHARE = 0.1  # the largest fraction of a run's time that saving may take
MOST_CALLS = 100  # check the time at least once in this many calls, in case the steps become slower


class SaveTimer:
    """Measures the time between the beginnings of saves. All processes call its methods after the same steps."""

    def __init__(self, seconds: float, now: Callable[[], float] = time.monotonic):
        self._seconds = seconds
        self._now = now
        self._run_began = now()
        self.restart()

    def restart(self) -> None:
        """Restart the interval, at the beginning of a save."""
        self._began = self._now()
        self._num_calls = 0
        self._next_look = 1

    def allows_extra_save(self, total_seconds: float) -> bool:
        """Whether the saves so far leave time for one more. A short run has the allowance of one whole interval."""
        allowance = SAVING_SHARE * max(self._now() - self._run_began, self._seconds)
        return not processes.any_process(total_seconds > allowance)

    def is_due(self, save_seconds: float) -> bool:
        """Whether to save after this step. `save_seconds` is what the last save took, or has taken so far."""
        self._num_calls += 1
        if self._num_calls < self._next_look:
            return False
        elapsed = self._now() - self._began
        remaining = max(self._seconds, save_seconds / SAVING_SHARE) - elapsed
        # Each check synchronizes the processes, so the next one comes after half of the estimated remaining steps.
        # Asynchronous dispatch makes the first steps look too fast, so never skip more calls than were timed so far.
        half = remaining / 2 * self._num_calls / max(elapsed, 1e-9)
        calls = max(1, min(half, self._num_calls, MOST_CALLS)) if remaining > 0 else 0
        calls_of_first_process = int(processes.fetch(np.array([calls], np.int32))[0])
        self._next_look = self._num_calls + calls_of_first_process
        return calls_of_first_process == 0
