"""Adds evaluations to a run whose epochs are long, so that it shows early how it is doing."""

import math
import time
from collections.abc import Callable, Mapping
from typing import Any

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.configs.keys import Plan

FIRST_STEP = 100  # of the first evaluation, in a run that would have none before its end
FIRST_SECONDS, LATER_SECONDS = 120.0, 600.0  # without an evaluation
SHARE = 1 / 20  # of the time of training and of the bytes of its exchange, which later evaluations may take


def adds_evaluations(config: Plan) -> bool:
    """Whether the user has left the times of evaluations to the trainer. Early stopping counts them, so it has not."""
    return "eval_every" not in given_values(config) and config.min_evaluations is config.early_stopping is None


def find_first_step(config: Plan, num_steps: int, steps_per_epoch: float) -> float:
    """Return the step by which a run is first evaluated, however fast it is; infinity if only `eval_every` says."""
    has_no_other = config.eval_every * steps_per_epoch >= num_steps
    return FIRST_STEP if adds_evaluations(config) and has_no_other else math.inf


class EarlyEvaluations:
    """Decides when to evaluate besides `config.eval_every`. All processes call its methods after the same steps."""

    def __init__(
        self, first_step: float, log_every: int, *, has_evaluated: bool, now: Callable[[], float] = time.monotonic
    ):
        self._first_step = first_step
        self._log_every = log_every
        self._has_evaluated = has_evaluated
        self._now = now
        self._since = now()

    def restart(self) -> None:
        """Note that an evaluation has ended."""
        self._has_evaluated = True
        self._since = self._now()

    def is_due(
        self, step: int, before: int, seconds: Mapping[str, float], sent_bytes: Mapping[str, float], state: Any
    ) -> bool:
        """Whether to evaluate after the steps from `before` to `step`, given the run's totals by purpose."""
        is_first = not self._has_evaluated
        if is_first and before < self._first_step <= step:
            return True
        # Comparing clocks makes the processes wait for each other, as a logged step does anyway. Steps may take long,
        # so the first evaluation also looks whenever their number has doubled.
        is_logged = step // self._log_every > before // self._log_every
        if not is_logged and not (is_first and step.bit_length() > before.bit_length()):
            return False
        is_late = self._now() - self._since >= (FIRST_SECONDS if is_first else LATER_SECONDS)
        is_affordable = seconds["evaluation"] <= SHARE * seconds["training"]
        is_affordable &= sent_bytes["evaluation"] <= SHARE * sent_bytes["exchange"]
        return processes.any_process(is_late and (is_first or is_affordable), after=state)
