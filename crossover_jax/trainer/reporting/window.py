"""Accumulates training metrics over a window: the steps between two logged rows of metrics.jsonl.

The metrics stay on the devices until they are needed, so that copying them does not stall training.
"""

import collections
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import DTypeLike

from crossover_jax.trainer.core.step import fetch
from crossover_jax.trainer.tasks.loss import WEIGHT

Metrics = dict[str, jax.Array]
DIVERGENCE_METRICS = ("bad_leaves", "first_bad", "update")  # used only to explain a divergence, and never logged


class Summary(NamedTuple):
    """The metrics and the speed of the steps between two logged records."""

    means: dict[str, list[float]]  # the metrics of each step, as means over the workers
    steps_per_second: float

    def row(self, dtype: DTypeLike = np.float64) -> dict[str, float]:
        """Average the training metrics over workers and steps, weighting all but the gradient norm by `Loss.weight`.

        >>> Summary({"loss": [1.0, 5.0], "weight": [0.5, 2.5], "grad_norm": [1.0, 2.0]}, 1.0).row()
        {'train/grad_norm': 1.5, 'train/loss': 2.0}
        """
        means = {name: float(np.mean(values, dtype=dtype)) for name, values in sorted(self.means.items()) if values}
        weight = means.pop(WEIGHT, 1.0) or 1.0  # without any weight, all sums are zero
        return {f"train/{name}": mean if name == "grad_norm" else mean / weight for name, mean in means.items()}


class Window:
    """Collects the metrics and the durations of the steps after `step`.

    `state` is the result of `Window.state` from a checkpoint, to continue an unfinished window. `leaves` are the names
    of the parameters, for the error about a gradient that is not finite.
    """

    def __init__(self, step: int, leaves: Sequence[str], state: dict[str, Any] | None = None):
        state = state or {}
        self.seconds = {"training": 0.0, "evaluation": 0.0} | state.get("seconds", {})
        self._means = {name: list(means) for name, means in state.get("means", {}).items()}
        self._timed_steps = state.get("timed_steps", 0)  # since the last row
        self._timed_seconds = state.get("timed_seconds", 0.0)
        self._leaves = leaves
        self._last_read = step
        self._unread: list[Metrics] = []
        self._last_two: collections.deque[Metrics] = collections.deque(maxlen=2)
        self._since = time.perf_counter()

    def add(self, metrics: Metrics) -> None:
        """Queue the metrics that a training step has returned, without copying them to the host."""
        # Block on the previous step only. The device then always has a step queued, and holds at most two steps'
        # batches.
        jax.block_until_ready(self._unread[-1:])
        self._unread.append(metrics)
        self._last_two.append(metrics)

    def peek(self) -> dict[str, float]:
        """Return the metrics of the last finished step, of this process's workers. It waits for no device or peer."""
        if len(self._last_two) < 2:
            return {}
        shards = {name: [shard.data for shard in x.addressable_shards] for name, x in self._last_two[0].items()}
        local = jax.device_get({name: shards[name] for name in shards if name not in DIVERGENCE_METRICS})
        return Summary({name: [float(np.mean(x, dtype=np.float64))] for name, x in local.items()}, 0.0).row()

    def read(self) -> None:
        """Copy the queued metrics to the host. All processes must call this. Raises `Diverged`."""
        if not self._unread:
            return
        unread: list[Metrics] = list(self._unread)
        if jax.process_count() > 1:  # stack first, since gathering each array costs a blocking collective
            unread = [_stacked(unread)]
        fetched = fetch(self._last_read + 1, unread, self._leaves)
        self._unread = []
        self._last_read += len(fetched["loss"])
        self._timed_steps += len(fetched["loss"])
        self._timed_seconds += self.lap("training")
        for name, values in fetched.items():
            if name not in DIVERGENCE_METRICS:
                self._means.setdefault(name, []).extend(values.mean(1, dtype=np.float64).tolist())

    def close(self) -> Summary:
        """Summarize the steps since the last call, and begin a new logging interval. Raises `Diverged`."""
        self.read()
        summary = Summary(self._means, self._timed_steps / self._timed_seconds)
        self._means = {name: [] for name in self._means}
        self._timed_steps = 0
        self._timed_seconds = 0.0
        return summary

    def lap(self, what: str) -> float:
        """Count the time since the last lap as "training" or "evaluation", and return it."""
        now = time.perf_counter()
        seconds = now - self._since
        self._since = now
        self.seconds[what] += seconds
        return seconds

    def state(self) -> dict[str, Any]:
        """Return the metrics and times of the unfinished logging interval as JSON values. Raises `Diverged`."""
        self.read()
        return {
            "means": {name: list(means) for name, means in self._means.items()},
            "seconds": dict(self.seconds),
            "timed_steps": self._timed_steps,
            "timed_seconds": self._timed_seconds,
        }


@jax.jit
def _stacked(metrics: list[Metrics]) -> Metrics:
    """Stack the metrics of several calls into arrays `[workers, calls, ...]`."""
    return jax.tree.map(lambda *x: jnp.stack(x, axis=1), *metrics)
