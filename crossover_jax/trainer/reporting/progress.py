"""Progress of a run: on a terminal a bar with the remaining time, elsewhere a line per minute."""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from typing import Any

from tqdm import tqdm

from crossover_jax.trainer import processes

INTERVAL = 60.0  # seconds between two lines
FIRST_INTERVAL = 5.0  # seconds before the first


class Progress:
    """Shows a progress bar on a terminal, and writes a line per minute to batch jobs' output and the log."""

    def __init__(self, first_step: int, num_steps: int, *, shown: bool):
        self._shown, self._is_terminal = shown, sys.stderr.isatty()
        self._step = self._reported_step = first_step
        self._num_steps = num_steps
        self._interval = min(FIRST_INTERVAL, INTERVAL)
        self._reported_at = time.perf_counter()
        self._values: dict[str, str] = {}
        self._bar = tqdm(
            total=num_steps,
            initial=first_step,
            unit="step",
            **_bar_size(),
            mininterval=1.0,
            disable=not (shown and self._is_terminal),
        )

    def tick(self, steps: int, read_values: Callable[[], dict[str, str]] = dict) -> None:
        """Count steps, and report them with the newest values after the first few seconds and then once a minute."""
        steps = min(steps, self._num_steps - self._step)  # progress may overshoot the run's length
        if steps <= 0:  # a step may not complete a global batch
            return
        self._step += steps
        is_redrawn = self._bar.update(steps)
        now = time.perf_counter()
        is_reported = self._shown and now - self._reported_at >= self._interval
        if is_redrawn or is_reported:
            self.show(self._values | read_values())
        if is_reported:
            rate = (self._step - self._reported_step) / (now - self._reported_at)
            values = "".join(f", {name} {value}" for name, value in self._values.items())
            left = tqdm.format_interval((self._num_steps - self._step) / rate)
            processes.say(
                f"step {self._step} of {self._num_steps}, {100 * self._step / self._num_steps:.0f} %, "
                f"{rate:.3g} steps/s, {left} left{values}",
                shown=not self._is_terminal,
            )
            self._reported_step, self._reported_at, self._interval = self._step, now, INTERVAL

    def show(self, values: dict[str, str]) -> None:
        """Set the values to show beside the steps from now on."""
        self._values = values
        self._bar.set_postfix(values)

    def write(self, line: str) -> None:
        """Print a separate line above the bar."""
        with contextlib.suppress(OSError):  # the output may be a file on a full disk
            self._bar.write(line)

    def close(self) -> None:
        self._bar.close()


def _bar_size() -> dict[str, Any]:
    """Return tqdm's arguments for the bar's width. It would draw nothing on a terminal of no size, as in `script`."""
    with contextlib.suppress(OSError):
        if os.get_terminal_size(sys.stderr.fileno()).lines:
            return {"dynamic_ncols": True}
    return {"ncols": 120, "nrows": 24}
