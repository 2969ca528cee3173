"""A profile of some steps of a run, in WORKDIR/profile: for TensorBoard's profile plugin, XProf or Perfetto."""

import contextlib
import pathlib
from typing import Any

import jax

from crossover_jax.trainer import processes

FIRST_STEP, LAST_STEP = 10, 15  # counted in this process; the first steps still include set-up


class Profile:
    """Records the programs that compute steps `FIRST_STEP` to `LAST_STEP`; with many processes, only on the first."""

    def __init__(self, workdir: pathlib.Path, first_step: int, *, is_wanted: bool):
        self._folder = workdir / "profile"
        self._first, self._last = first_step + FIRST_STEP, first_step + LAST_STEP
        self._is_pending, self._is_on = is_wanted and processes.is_first(), False

    def trace_step(self, step: int) -> contextlib.AbstractContextManager[Any]:
        """Return the profiler's annotation for a training step, and start the trace if it is due."""
        if self._is_pending and step >= self._first:
            self._is_pending, self._is_on = False, True
            jax.profiler.start_trace(self._folder)
        return jax.profiler.StepTraceAnnotation("train", step_num=step)

    def end(self, step: int, results: Any) -> None:
        """Stop the trace after the last step to be profiled, once its `results` are ready."""
        if self._is_on and step >= self._last:
            jax.block_until_ready(results)
            self.close()

    def close(self) -> None:
        """Stop the profile if the run ends early."""
        if self._is_on:
            self._is_on = False
            jax.profiler.stop_trace()
            processes.say(f"profile of steps from {self._first} on in {self._folder}")
