"""Warns when the workers of overlapped gossip oscillate or drift apart, and fails a run that this has spoilt."""

import math

from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.default import find_overlapped_states, update_correlation
from crossover_jax.trainer import processes
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.files.workdir import Row

# On a quadratic, diverging workers have a correlation below −0.35; momentum 0.9 alone gives 0.9.
OSCILLATION_THRESHOLD = -0.2
MIN_RELATIVE_RISE = 0.25  # a rise in loss counts only if it exceeds this fraction of the lower loss
NEGLIGIBLE_SHARE = 0.02  # and this fraction of the improvement since step 0: a loss near zero may double harmlessly
BEYOND_NOISE = 3  # between evaluations, only a training loss of so many times the lowest is a sign
REMEDY = (
    "Overlapped gossip may not take AllReduce's highest learning rates. Halve the learning rate (--lr), or turn "
    "overlap off: a run of the default gossip resumes so with --config.overlap=False --allow_config_change=overlap."
)


class InstabilityWatch:
    """Watches the logged metrics of overlapped gossip, and warns once. All processes must use it alike.

    No sign suffices alone. Without momentum, the updates of a converged run alternate, and the training loss of a few
    batches is noisy. Workers with unlike data drift apart, and an overfitting model's held-out loss rises.

    `initial_loss` is the held-out loss before training, if that is known. `best` has the training loss and the held-out
    loss of a resumed run's best evaluation.
    """

    def __init__(self, initial_loss: float | None, best: tuple[float, float] | None = None):
        self._initial_loss = initial_loss
        self._lowest_train_loss, self._lowest_held_out_loss = best or (math.inf, math.inf)
        if initial_loss is not None:
            self._lowest_held_out_loss = min(self._lowest_held_out_loss, initial_loss)
        self._failure: str | None = None  # in the latest row
        self._has_warned = False

    def check(self, row: Row, algorithm_state: PyTree) -> Row:
        """Warn if this row shows an instability, and return the metric `update_correlation` to add to it."""
        # Only overlapped gossip with `ahead` has the state from which the correlation is computed.
        if len(find_overlapped_states(algorithm_state)) != 1:
            return {}
        correlation = float(processes.fetch(update_correlation(algorithm_state)).mean())
        loss, lowest = row["train/loss"], self._lowest_train_loss
        rise = f"the training loss has risen from {lowest:.4g} to {loss:.4g}"
        oscillation = f"the workers oscillate, with a correlation of {correlation:.2f} between successive updates"
        drift = self._describe_drift(row)
        signs = [oscillation] * (correlation < OSCILLATION_THRESHOLD) + [
            *filter(None, [drift, self._describe_harm(row)])
        ]
        has_risen = self._is_much_higher(loss, lowest)
        self._failure = "; ".join([*signs, rise]) if has_risen and len(signs) >= 2 else None
        is_exploding = has_risen and oscillation in signs and loss > BEYOND_NOISE * abs(lowest)
        symptom = self._failure or (f"{oscillation}; {rise}" if is_exploding else drift)
        if symptom and not self._has_warned:
            self._has_warned = True
            processes.say(f"WARNING: at step {row['step']}, {symptom}. {REMEDY}")
        self._lowest_train_loss = min(lowest, loss)
        self._lowest_held_out_loss = min(self._lowest_held_out_loss, row.get("eval/mean/loss", math.inf))
        return {"update_correlation": correlation}

    def require_recovery(self) -> None:
        """Raise `Diverged` if the latest row shows an instability. A decaying rate may end an earlier one."""
        if self._failure:
            raise Diverged(f"at the end of the run, {self._failure}. {REMEDY}")

    def _describe_harm(self, row: Row) -> str | None:
        """Return a message if the averaged model has been much better."""
        loss, lowest = row.get("eval/mean/loss"), self._lowest_held_out_loss
        if loss is not None and self._is_much_higher(loss, lowest):
            return f"the held-out loss has risen from {lowest:.4g} to {loss:.4g}"
        return None

    def _describe_drift(self, row: Row) -> str | None:
        """Return a message if the workers' own models have a much higher loss than their average."""
        if "eval/workers/loss" in row and self._is_much_higher(row["eval/workers/loss"], row["eval/mean/loss"]):
            return (
                f"the workers drift apart: their own models have a held-out loss of {row['eval/workers/loss']:.4g}, "
                f"and their average has {row['eval/mean/loss']:.4g}"
            )
        return None

    def _is_much_higher(self, loss: float, reference: float) -> bool:
        """Whether `loss - reference` is large compared with both `reference` and the improvement since step 0."""
        gain = 0.0 if self._initial_loss is None else self._initial_loss - reference
        return loss - reference > max(MIN_RELATIVE_RISE * abs(reference), NEGLIGIBLE_SHARE * gain)
