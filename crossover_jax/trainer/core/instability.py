"""Warns when the workers of overlapped gossip oscillate or drift apart, and fails a run that ends oscillating."""

import math

import jax

from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.sending_ahead import is_ahead_state, update_correlation
from crossover_jax.trainer import processes
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.files.workdir import Row

# On a quadratic, diverging workers have a correlation below −0.35; momentum 0.9 alone gives 0.9.
OSCILLATION_THRESHOLD = -0.2
MIN_RELATIVE_RISE = 0.25  # a rise in loss counts only if it exceeds this fraction of the lower loss
NEGLIGIBLE_SHARE = 0.02  # and this fraction of the improvement since step 0: a loss near zero may double harmlessly
REMEDY = (
    "Overlapped gossip may not take AllReduce's highest learning rates. Halve the learning rate (--lr), or turn "
    "overlap off: a run of the default gossip resumes so with --config.overlap=False --allow_config_change=overlap."
)


class InstabilityWatch:
    """Watches the logged metrics of overlapped gossip, and warns once. All processes must use it alike.

    `initial_loss` is the held-out loss before training, if that is known. `lowest_loss` is a training loss that a
    resumed run has had.
    """

    def __init__(self, initial_loss: float | None, lowest_loss: float = math.inf):
        self._initial_loss = initial_loss
        self._lowest_loss = lowest_loss
        self._oscillation: str | None = None  # in the latest row
        self._has_warned = False

    def check(self, row: Row, algorithm_state: PyTree) -> Row:
        """Warn if this row shows an instability, and return the metric `update_correlation` to add to it."""
        # Only overlapped gossip with `ahead` has the state from which the correlation is computed.
        if sum(map(is_ahead_state, jax.tree.leaves(algorithm_state, is_leaf=is_ahead_state))) != 1:
            return {}
        correlation = float(processes.fetch(update_correlation(algorithm_state)).mean())
        self._oscillation = self._describe_oscillation(row["train/loss"], correlation)
        symptom = self._oscillation or self._describe_drift(row)
        self._lowest_loss = min(self._lowest_loss, row["train/loss"])
        if symptom and not self._has_warned:
            self._has_warned = True
            processes.say(f"WARNING: at step {row['step']}, {symptom}. {REMEDY}")
        return {"update_correlation": correlation}

    def require_recovery(self) -> None:
        """Raise `Diverged` if the workers oscillate in the latest row. A decaying rate may end an earlier phase."""
        if self._oscillation:
            raise Diverged(f"at the end of the run, {self._oscillation}. {REMEDY}")

    def _describe_oscillation(self, loss: float, correlation: float) -> str | None:
        """Return a message if successive updates alternate in sign while the loss has risen."""
        # Without momentum, updates also alternate in a run that converges, so the loss must have risen too.
        if correlation < OSCILLATION_THRESHOLD and self._is_much_higher(loss, self._lowest_loss):
            return (
                f"the workers oscillate: the correlation of successive updates is {correlation:.2f}, and the loss has "
                f"risen from {self._lowest_loss:.4g} to {loss:.4g}"
            )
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
