"""Types of the callbacks that both training loops call for each step, logged metrics and checkpoint."""

import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.workdir import Row


class Step(NamedTuple):
    """A step that has just been dispatched. An exchange that is not part of its program is still to come."""

    number: int  # steps that this job has made, this one included
    metrics: dict[str, Any]  # per-worker device arrays, which may still be computing
    began: float  # `time.perf_counter()` before the step


# `on_step` returns this to request a checkpoint after the step. It must do so on all processes.
SAVE = object()

StepHook = Callable[[Step], object]
MetricsHook = Callable[[Row], object]
CheckpointHook = Callable[[int, RunPath], object]  # called with the step number and the checkpoint's folder


def pace(step: Step, seconds: float) -> None:
    """Wait until the step is computed and has taken `seconds`, as on a slower accelerator."""
    jax.block_until_ready(step.metrics)
    time.sleep(max(0.0, step.began + seconds - time.perf_counter()))
