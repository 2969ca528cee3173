"""Compares a run's evaluations, to track its best model and to warn of overfitting, lack of progress and the like.

`History.add` records each evaluation and runs the `_diagnose_*` checks. `figures` are one model's held-out metrics, and
`before` holds those of the initial model. The gain is the drop in held-out loss since then.
"""

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

Figures = Mapping[str, float]  # the held-out loss, metrics and scores of one model, by name
LEAST_GAIN = 0.005  # training must lower the initial loss by this fraction to count as an improvement
WORSE_THRESHOLD = 0.05  # the relative increase of a loss that counts as worse
MUCH_WORSE_THRESHOLD = 0.25  # the relative increase that counts as much worse
NEGLIGIBLE_SHARE = 0.02  # increases below this fraction of the gain are ignored: a loss near zero may double harmlessly
SETTLING_STEPS = 300  # after which a running average with flax's momentum of 0.99 has forgotten its start
# A run is still improving fast if its second half brings this fraction of the gain. For comparison, a cosine schedule
# has 0.18 of its area there.
LATE_GAIN_SHARE = 0.1


class Evaluation(NamedTuple):
    step: int
    figures: Figures
    train_loss: float
    workers_loss: float | None = None  # the mean of the workers' own models


class Criteria(NamedTuple):
    """The facts about a run on which the warnings about its quality depend."""

    best: str  # `Task.best`
    num_held_out: int  # examples
    exchange_advice: str  # advice on how to make the workers communicate more
    chance_loss: float = math.inf  # of a classifier that guesses
    has_batch_norm: bool = False  # a user's model has BatchNorm, whose momentum may be too high for a short run
    ends_with_mean: bool = False  # this evaluation is of a final average, and the earlier ones of one worker's model
    known_problem: str | None = None  # a warning that the caller has found, which explains all others
    norm_advice: str = ""  # advice on how to replace or freeze BatchNorm
    has_state: bool = False  # a user's model has mutable state, which workers do not exchange
    averages_gradients: bool = False  # AllReduce: workers differ only in variables that the loss function changes

    @property
    def metric(self) -> str:
        """The name of the metric that selects the best model."""
        return self.best.removeprefix("-")

    def goodness(self, figures: Figures) -> float:
        """Return the selection metric, signed so that higher is better; minus infinity if it is missing."""
        if self.metric not in figures:
            return -math.inf
        return figures[self.metric] if self.metric == self.best else -figures[self.metric]

    def is_clearly_better(self, figures: Figures, other: Figures) -> bool:
        """Return whether one model beats another by more than two standard errors of an accuracy.

        With n held-out examples that margin is 1/√n, and at least 0.02.
        """
        scale = abs(other.get(self.metric, 0.0))
        if self.metric == self.best:
            scale = max(scale, 1.0)
        return self.goodness(figures) > self.goodness(other) + scale * max(0.02, self.num_held_out**-0.5)


@dataclasses.dataclass
class History:
    """The initial, best and last evaluations of a run. Checkpoints keep it, so a resumed run warns alike."""

    before: Figures | None = None  # of the starting model
    best: Evaluation | None = None
    last: Evaluation | None = None
    is_best_saved: bool = True
    num_stale: int = 0  # evaluations since the score last improved
    warnings: list[str] = dataclasses.field(default_factory=list)  # about the last evaluation
    recent_losses: list[list[float]] = dataclasses.field(default_factory=list)  # [step, loss] in the run's second half

    @classmethod
    def from_json(cls, values: Mapping[str, Any] | None) -> "History":
        history = cls(**(values or {}))
        history.best = history.best and Evaluation(*history.best)
        history.last = history.last and Evaluation(*history.last)
        return history

    def as_json(self) -> dict[str, Any]:
        return dataclasses.asdict(self)

    def add(self, evaluation: Evaluation, criteria: Criteria) -> None:
        """Record an evaluation, and update the best one, the counter for early stopping and the warnings."""
        comparable = evaluation  # the evaluation to compare with the best one
        # A final average is not comparable with the earlier evaluations of one worker's model.
        if criteria.ends_with_mean and self.last is not None:
            comparable = self.last
            evaluation = evaluation._replace(workers_loss=self.last.figures["loss"])
        self.last = evaluation
        self.recent_losses = [pair for pair in self.recent_losses if pair[0] >= evaluation.step / 2]
        self.recent_losses.append([evaluation.step, evaluation.figures["loss"]])
        best_goodness = -math.inf if self.best is None else criteria.goodness(self.best.figures)
        goodness = criteria.goodness(evaluation.figures)
        best_loss = -math.inf if self.best is None else self.best.figures["loss"]
        if goodness > best_goodness:
            self.num_stale = 0
        elif self.best is not None:
            self.num_stale += 1
        if goodness > best_goodness or (goodness == best_goodness and evaluation.figures["loss"] < best_loss):
            self.best = evaluation
            self.is_best_saved = True
        # Report only the first problem. It would also trigger the later checks, whose advice would then mislead.
        warning = (
            criteria.known_problem
            or _diagnose_average(self.before, evaluation, criteria)
            or _diagnose_overfitting(self.before, self.best, comparable, criteria, self.is_best_saved)
            or _diagnose_lagging_statistics(evaluation, criteria)
            or _diagnose_no_gain(self.before, evaluation, criteria)
        )
        self.warnings = [warning] if warning else []

    def is_best(self, step: int) -> bool:
        """Whether the model after `step` has the best score so far, and among equal scores the lowest loss."""
        return self.best is not None and self.best.step == step

    def note_unsaved(self, step: int) -> None:
        """Record that the model after `step` has no checkpoint, if it is the best one."""
        if self.is_best(step):
            self.is_best_saved = False

    def is_exhausted(self, patience: int | None) -> bool:
        """Whether early stopping ends the run."""
        return patience is not None and self.num_stale >= patience

    def note_of_progress(self) -> str | None:
        """Return advice to train longer if the loss still fell fast in the run's second half."""
        if self.before is None or self.warnings or not self.recent_losses:
            return None
        (middle, middle_loss), (last, last_loss) = self.recent_losses[0], self.recent_losses[-1]
        gain = self.before["loss"] - last_loss
        is_lowest = all(last_loss <= loss for _, loss in self.recent_losses)
        if not is_lowest or not 0 < LATE_GAIN_SHARE * gain < middle_loss - last_loss:
            return None
        return (
            f"the model was still improving fast: its held-out loss fell from {middle_loss:.4g} at step {middle} to "
            f"{last_loss:.4g} at step {last}. For a new run, raise --epochs, --steps or --lr."
        )

    def warnings_for(self, step: int, loss: float = math.nan) -> list[str]:
        """Return the warnings about the model after `step`, unless recalibration has much lowered its `loss`."""
        if (
            self.last is None
            or self.last.step != step
            or _is_higher(self.last.figures["loss"], loss, MUCH_WORSE_THRESHOLD, None)
        ):
            return []
        return self.warnings


def extract_metrics(row: Mapping[str, Any], metric: str) -> dict[str, float]:
    """Extract the averaged model's finite held-out metrics, and the score `metric`, from a logged record.

    >>> extract_metrics({"eval/mean/loss": 2.0, "eval/workers/loss": 3.0, "f1": 0.5}, "f1")
    {'loss': 2.0, 'f1': 0.5}
    """
    names = {key.removeprefix("eval/mean/"): key for key in row if key.startswith("eval/mean/") or key == metric}
    return {name: row[key] for name, key in names.items() if math.isfinite(row[key])}


def _is_higher(loss: float, reference: float, fraction: float, before: Figures | None) -> bool:
    """Return whether a loss exceeds a reference by `fraction`, and by a notable part of what training gained."""
    gain = 0.0 if before is None else before["loss"] - reference
    return loss - reference > max(fraction * abs(reference), NEGLIGIBLE_SHARE * gain)


def _diagnose_average(before: Figures | None, last: Evaluation, criteria: Criteria) -> str | None:
    """Return a warning if the averaged model is much worse than the workers' own models."""
    loss = last.figures["loss"]
    if last.workers_loss is None or not _is_higher(loss, last.workers_loss, MUCH_WORSE_THRESHOLD, before):
        return None
    sentences = [
        f"the averaged model is much worse than the workers' own models: its held-out loss is {loss:.4g}, against "
        f"{last.workers_loss:.4g}."
    ]
    if not criteria.averages_gradients:
        sentences.append(f"{criteria.exchange_advice}, or lower --lr.")
    if criteria.has_state or criteria.averages_gradients:
        sentences.append(
            "Each worker keeps what its own loss writes, such as state, and the mean of that may fit none: combine it "
            'over the axis "worker" in the loss, or `export --workers=0`.'
        )
    return " ".join(sentences)


def _diagnose_overfitting(
    before: Figures | None, best: Evaluation | None, last: Evaluation, criteria: Criteria, is_best_saved: bool
) -> str | None:
    """Return a warning if the last model is clearly worse than an earlier one."""
    if best is None or best.step >= last.step:
        return None
    if criteria.metric == "loss":
        is_worse = _is_higher(last.figures["loss"], best.figures["loss"], WORSE_THRESHOLD, before)
    else:
        is_worse = criteria.is_clearly_better(best.figures, last.figures)
    if not is_worse:
        return None
    name = criteria.metric
    exported = "the better model" if is_best_saved else f"the best saved model; step {best.step} was not saved"
    facts = (
        f"its held-out {name} was {best.figures[name]:.4g} at step {best.step}, and is "
        f"{last.figures.get(name, math.nan):.4g} at step {last.step}. `export --step=best` takes {exported}."
    )
    if before is not None and criteria.goodness(before) >= criteria.goodness(best.figures):
        facts += " Even that one did not improve on the starting model."
    if last.train_loss < best.train_loss:
        return f"the model has overfitted: {facts} For a new run, lower --epochs or --steps, or add data."
    # Early on, a worker's model fits its own data best. Losing that as the workers converge is expected.
    if criteria.ends_with_mean:
        return None
    return f"the model has become worse, on its training data too: {facts} For a new run, lower --lr."


def _diagnose_lagging_statistics(last: Evaluation, criteria: Criteria) -> str | None:
    """Return a warning if the run seems too short for BatchNorm's running statistics to settle."""
    loss = last.figures["loss"]
    if not criteria.has_batch_norm or last.step >= SETTLING_STEPS or not _is_higher(loss, last.train_loss, 1.0, None):
        return None
    return (
        f"the held-out loss is {loss:.4g}, and the training loss {last.train_loss:.4g}. After {last.step} steps, "
        "BatchNorm's running statistics may lag behind: `export --batch_norm=recalibrate` computes them anew."
    )


def _diagnose_no_gain(before: Figures | None, last: Evaluation, criteria: Criteria) -> str | None:
    """Return a warning if training has not improved on the initial model or on guessing."""
    if before is None:
        return None
    loss = last.figures["loss"]
    reference = min(before["loss"], criteria.chance_loss)  # random weights are often worse than guessing
    if reference - loss > LEAST_GAIN * abs(reference):
        return None
    if criteria.metric != "loss" and criteria.is_clearly_better(last.figures, before):
        return None
    if _is_higher(reference, last.train_loss, MUCH_WORSE_THRESHOLD, None):
        advice = (
            f"The training loss is {last.train_loss:.4g}, so the model has overfitted, or the held-out data are of "
            "another kind: add data, or lower --config.eval_every and `export --step=best`."
        )
    elif _is_higher(loss, before["loss"], WORSE_THRESHOLD, None) or _is_higher(
        before["loss"], loss, WORSE_THRESHOLD, None
    ):
        advice = "Lower --lr, and check the labels."
    else:
        advice = "Raise --lr, or take more steps by --epochs or a smaller --batch_size."
    guessing = f" Guessing gives {reference:.4g}." if reference < before["loss"] else ""
    return (
        f"the model did not improve: its held-out loss was {before['loss']:.4g} before training, and is {loss:.4g} at "
        f"step {last.step}.{guessing} {advice}"
    )
