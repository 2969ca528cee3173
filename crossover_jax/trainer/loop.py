"""The parts of a training loop: step, evaluate, log, save.

A row is one logged line of metrics.jsonl, and a record is a checkpoint's JSON metadata.

The caller owns the loop, as `train.py` does. It calls `Loop.begin`, then `Loop.step` and `Loop.after_step` for every
step, and finally `Loop.end`. Its `Job` says what is trained, logged and saved.
"""

import collections
import contextlib
import copy
import json
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import jax

from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.default import estimate_distance
from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.checkpoints import Checkpoints, parts
from crossover_jax.trainer.checkpoints.project import describe_project
from crossover_jax.trainer.checkpoints.resume import Start
from crossover_jax.trainer.checkpoints.timing import SaveTimer
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.configs.keys import BY_TIME, Plan
from crossover_jax.trainer.core.averaging import Model
from crossover_jax.trainer.core.early_evaluations import EarlyEvaluations, adds_evaluations, find_first_step
from crossover_jax.trainer.core.evaluate import Evaluator
from crossover_jax.trainer.core.instability import InstabilityWatch
from crossover_jax.trainer.core.sent_bytes import Traffic
from crossover_jax.trainer.core.shared_weights import RefusalWatch, repair_shared_weights, reset_outliers
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.workdir import CONFIG, METRICS, ORIGINS, Row, rewrite, warn_on_write_error
from crossover_jax.trainer.hooks import SAVE, Step
from crossover_jax.trainer.reporting import report, tracking
from crossover_jax.trainer.reporting.profiling import Profile
from crossover_jax.trainer.reporting.utilization import Utilization
from crossover_jax.trainer.reporting.verdict import Criteria, Evaluation, History, extract_metrics
from crossover_jax.trainer.reporting.window import Metrics, Summary, Window
from crossover_jax.trainer.run import Run
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.origins import origins_text
from crossover_jax.trainer.task import Task


class Position(NamedTuple):
    """Where a loop is, between two steps."""

    step: int  # this loop's own step count, which schedules logging and checkpoints
    progress: float  # global batches that the whole run has trained on, which schedule evaluations
    is_last: bool


class Job(Protocol):
    """What a loop must know of its run, besides the step itself."""

    @property
    def task(self) -> Task: ...

    @property
    def num_steps(self) -> int:
        """The length of the whole run, in global batches."""

    @property
    def steps_per_epoch(self) -> float: ...

    @property
    def leaves(self) -> list[str]:
        """The names of the parameters."""

    @property
    def evaluator(self) -> Evaluator: ...

    @property
    def criteria(self) -> Criteria: ...

    def row(self, position: Position, summary: Summary) -> Row:
        """Return the training metrics to log at this position."""

    def checkpoint(self, position: Position, state: TrainState) -> tuple[PyTree, dict[str, Any]]:
        """Return the arrays that a checkpoint stores, and its metadata about the run: examples, config, versions."""


class _Stopping(Exception):
    """SIGTERM has come during an evaluation."""


class Loop:
    """A context that runs steps, evaluations, logging and checkpoints. All processes call every method.

    `position` is where training starts. With `rewinds`, logged rows after that step are dropped, because those steps
    will be repeated. With `traffic`, rows include the bytes sent, and `slow_steps` times the first steps to detect a
    slow link. `labels` say how rows are shown.
    """

    def __init__(
        self,
        run: Run,
        job: Job,
        start: Start,
        position: Position,
        *,
        rewinds: bool,
        traffic: Traffic | None = None,
        slow_steps: SlowStepWatch | None = None,
        labels: report.Labels = report.LABELS,
    ):
        config = run.config
        self._run = run
        self._job = job
        self._previous_position = position  # after the previous step
        self._is_evaluation_due = start.is_evaluation_due
        self._is_stopping = False
        self._is_save_asked = False
        self._fingerprint = start.fingerprint
        self._project = describe_project(as_json(config), run.storage.root)._asdict()
        self._shown_progress = int(position.progress)
        self.history = History.from_json(start.history)
        self._has_evaluated = False
        self._mean: Model | None = None  # of this step's evaluation, if a checkpoint would need it
        self._non_finite_keys: set[str] = set()  # metrics that have already caused a warning
        self.window = Window(start.step, job.leaves, start.window)
        self._utilization = Utilization(job.task, config.batch_size // config.num_workers, config.micro_batches)
        self._save_timer = SaveTimer(60 * config.checkpoint.minutes)
        self._reports_checkpoints = processes.any_process(run.options.on_checkpoint is not None)
        self._traffic = traffic
        self._slow_steps = slow_steps
        self._early = None
        if traffic is not None and adds_evaluations(config):
            first_step = find_first_step(config, job.num_steps, job.steps_per_epoch)
            self._early = EarlyEvaluations(first_step, config.log_every, has_evaluated=self.history.last is not None)
        self._refusals = RefusalWatch()
        best = self.history.best
        self._instability = InstabilityWatch(
            (self.history.before or {}).get("loss"), None if best is None else (best.train_loss, best.figures["loss"])
        )
        self._checked_step: int | None = None  # the last step at which `_repair_state` ran
        self._repaired_state: TrainState | None = None  # its result, if it changed anything
        self._sent_bytes = collections.Counter((start.window or {}).get("sent_bytes", {}))
        if traffic is not None and not self._sent_bytes:  # the record has no count
            self._sent_bytes.update(traffic.of_steps(0, start.step))
        with contextlib.ExitStack() as resources:
            self.log = self._open_log(start, position, rewinds, labels)
            resources.callback(self.log.close)
            self._profile = Profile(run.storage.local, start.step, is_wanted=run.options.profile)
            resources.callback(self._profile.close)
            self._checkpoints = None
            if config.checkpoint.every is not None:
                self._checkpoints = Checkpoints(
                    run.storage.root, config.checkpoint.keep, start.best, run.options.on_checkpoint, run.hosts
                )
                resources.callback(self._checkpoints.close)
            self._resources = resources.pop_all()

    def __enter__(self) -> "Loop":
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    @property
    def stops_early(self) -> bool:
        """Whether early stopping ends the run, because evaluations have stopped improving."""
        return self.history.is_exhausted(self._run.config.early_stopping)

    def begin(self, state: TrainState) -> None:
        """Save the first state of a new run, or catch up on the evaluation that SIGTERM cut short."""
        if self._checkpoints is not None and self._checkpoints.last is None:
            # Save before the first row is logged: metrics without a checkpoint cannot be matched to a config.
            with processes.busy_with("writing the first checkpoint"):
                self._save(self._previous_position, state)
                self._checkpoints.wait()
        if self._is_evaluation_due:
            self.after_step(self._previous_position, self.latest(state))
        elif (
            self._checkpoints is not None
            and self._previous_position.is_last
            and self._checkpoints.last != self._previous_position.step
        ):
            # A loop that begins at the very end takes no step, but must save the state that it was given.
            self._save(self._previous_position, state)

    def latest(self, state: TrainState) -> TrainState:
        """Return the state to train on: `state`, or its replacement if `begin` or `after_step` has repaired it."""
        return state if self._repaired_state is None else self._repaired_state

    def step(self, number: int, compute: Callable[..., tuple[TrainState, Metrics]], *args: Any) -> TrainState:
        """Dispatch the training step `compute(*args)`, which ends with step `number`, and keep its metrics to log."""
        began = time.perf_counter()
        self._repaired_state = None
        with self._profile.trace_step(number):
            state, metrics = self._dispatch(number, compute, args)
        self._profile.end(number, metrics)
        self.window.add(metrics)
        if self._run.options.on_step is not None:
            self._is_save_asked = self._run.options.on_step(Step(number, metrics, began)) is SAVE
        return state

    def after_step(self, position: Position, state: TrainState) -> Row | None:
        """Evaluate, log and save where that is due, and return the scores of an evaluation.

        Raises `Diverged`, `NotSaved` and, after SIGTERM, `Preempted`.
        """
        self._show_progress(self._previous_position)  # the devices may still be computing this step
        if self._checkpoints is not None and self._reports_checkpoints:
            self._checkpoints.poll(state)
        self._is_stopping = self._run.preemption.poll(state)
        scores = self._maybe_evaluate(position, state)
        self._count_bytes(position, has_evaluated=scores is not None)
        self._maybe_log(position, self.latest(state), scores)
        self._maybe_save(position, self.latest(state), scores)
        self._mean = None
        if position.is_last:
            self._show_progress(position)
        self._previous_position = position
        if self._is_stopping and (self._is_evaluation_due or not position.is_last):
            raise self._run.preemption.error(self._describe_interruption(position))
        return scores

    def end(self) -> None:
        """Wait until everything is written. Raises `BucketError` and `NotSaved`."""
        self._run.storage.sync()
        if self._checkpoints is not None:
            with processes.busy_with("writing the last checkpoint"):
                self._checkpoints.end()

    def _dispatch(self, number: int, compute: Callable[..., Any], args: tuple) -> tuple[TrainState, Metrics]:
        """Call the step function, and time it during the first steps, which are checked for a slow link."""
        if self._slow_steps is None or self._traffic is None or not self._slow_steps.is_timing:
            return compute(*args)
        if self._checkpoints is not None:
            self._checkpoints.wait()  # a save in the background may share the link
        return self._slow_steps.time_steps(compute, args, self._traffic.exchange[self._previous_position.step : number])

    def _show_progress(self, position: Position) -> None:
        self.log.tick(int(position.progress) - self._shown_progress, self.window.peek)
        self._shown_progress = int(position.progress)

    def _maybe_evaluate(self, position: Position, state: TrainState) -> Row | None:
        """Evaluate if that is due, and return the scores. SIGTERM postpones it, as it may outlast the grace period."""
        every = self._run.config.eval_every * self._job.steps_per_epoch
        now, before = map(self._job.evaluator.round_down_to_sync, (position.progress, self._previous_position.progress))
        if position.is_last or is_due(now, every, before):
            self._is_evaluation_due = True
        elif self._early is not None and not self._is_evaluation_due:
            totals = self.window.seconds, self._sent_bytes
            self._is_evaluation_due = self._early.is_due(int(now), int(before), *totals, state)
        if not self._is_evaluation_due:
            return None

        def stop_if_asked() -> None:
            preemption = self._run.preemption
            # With several processes, `poll` runs a collective, which must not interleave with the evaluation's.
            self._is_stopping = preemption.poll() if jax.process_count() == 1 else preemption.is_stop_agreed()
            if self._is_stopping:
                raise _Stopping

        def keep_mean(mean: Model) -> None:
            self._mean = None if self._run.hosts is None else mean

        self.window.read()  # check the training metrics first, so that `Diverged` names the earliest bad step
        state = self._repair_state(position, state)
        try:
            with processes.busy_with("evaluating", is_routine=self._has_evaluated and not position.is_last):
                scores = self._job.evaluator(position.step, state, stop_if_asked, position.is_last, keep_mean)
        except _Stopping:
            self._mean = None  # the save must be quick
            return None
        finally:
            self.window.lap("evaluation")
        self._is_evaluation_due = False
        self._has_evaluated = True
        if self._early is not None:
            self._early.restart()
        return scores

    def _repair_state(self, position: Position, state: TrainState) -> TrainState:
        """Repair DiLoCo's slow weights if they differ between workers, and at the last step reset outliers."""
        if self._checked_step != position.step:
            self._checked_step = position.step
            if repaired := repair_shared_weights(position.step, state):
                self._repaired_state, num_bytes = repaired
                self._sent_bytes.update(evaluation=num_bytes)
            if position.is_last:
                self._repaired_state = reset_outliers(position.step, self.latest(state)) or self._repaired_state
        return self.latest(state)

    def _count_bytes(self, position: Position, *, has_evaluated: bool) -> None:
        """Add the network traffic of the latest steps, and of their evaluation, to the run's totals."""
        if self._traffic is not None:
            self._sent_bytes.update(self._traffic.of_steps(self._previous_position.step, position.step))
            if has_evaluated:
                self._sent_bytes.update(self._traffic.of_evaluation(is_last=position.is_last))

    def _maybe_log(self, position: Position, state: TrainState, scores: Row | None) -> None:
        """Log a row of metrics after an evaluation, or every `config.log_every` steps."""
        if self._is_evaluation_due:  # the evaluation was interrupted; the resumed run will write this row
            return
        if scores is not None or is_due(position.step, self._run.config.log_every, self._previous_position.step):
            summary = self.window.close()
            row = self._job.row(position, summary) | self._utilization.row(summary.steps_per_second, state.params)
            row |= self._refusals.row(position.step, state)
            if self._run.config.num_workers > 1 and (distance := estimate_distance(state.algorithm)) is not None:
                row["consensus_distance_estimate"] = float(processes.fetch(distance).mean())
            if self._traffic is not None:
                row |= self._traffic.row(self._sent_bytes)
            if scores is not None:
                self._add_evaluation_to_history(position, scores, row["train/loss"])
            row |= scores or {}
            row |= self._instability.check(row, state.algorithm)
            self._warn_of_non_finite_metrics(row)
            self.log.write(row)
            if self._run.options.on_metrics is not None:
                self._run.options.on_metrics(copy.deepcopy(row))
            if position.is_last:  # before the save, so that the run does not count as complete
                self._instability.require_recovery()

    def _warn_of_non_finite_metrics(self, row: Row) -> None:
        for key, value in row.items():
            is_metric = key.startswith(("train/", "eval/mean/"))
            if is_metric and not math.isfinite(value) and key not in self._non_finite_keys:
                self._non_finite_keys.add(key)
                processes.say(
                    f"WARNING: the metric {key} is {value} at step {row['step']}. The loss is finite, so the run goes "
                    "on: look for an example on which that metric is undefined."
                )

    def _add_evaluation_to_history(self, position: Position, scores: Row, train_loss: float) -> None:
        criteria = self._job.criteria
        workers_loss = scores.get("eval/workers/loss")
        metrics = extract_metrics(scores, criteria.metric)
        self.history.add(Evaluation(position.step, metrics, train_loss, workers_loss), criteria)
        self.log.set_history(self.history.as_json())

    def _maybe_save(self, position: Position, state: TrainState, scores: Row | None) -> None:
        """Save a checkpoint if one is due or requested, if the run is ending, or if the model is the best so far."""
        if self._checkpoints is None:
            return
        score = None if scores is None else goodness(scores, self._job.task.best)
        is_best = score is not None and self._checkpoints.is_best(score, self.history.is_best(position.step))
        every = self._run.config.checkpoint.every
        if every == BY_TIME:
            is_regular = self._save_timer.is_due(self._checkpoints.save_seconds)
        else:
            is_regular = every is not None and is_due(position.step, every, self._previous_position.step)
        is_needed = is_regular or self._is_save_asked or position.is_last or self._is_stopping or self.stops_early
        if is_needed or (is_best and self._has_time_for_best(self._checkpoints.total_seconds)):
            self._save(position, state, score)
        elif is_best:
            self.history.note_unsaved(position.step)
            processes.say(
                f"note: step {position.step} is not saved as the best model, since saves have taken a tenth of the "
                "run's time; with --config.checkpoint.every=STEPS every best model is saved"
            )

    def _has_time_for_best(self, saving_seconds: float) -> bool:
        """Whether the time budget for checkpoints allows an extra save of a new best model."""
        config = self._run.config
        # With early stopping, the best model is the run's result, so it is always saved.
        if config.checkpoint.every != BY_TIME or config.early_stopping is not None:
            return True
        return self._save_timer.allows_extra_save(saving_seconds)

    def _save(self, position: Position, state: TrainState, score: float | None = None) -> None:
        """Flush the metrics and start saving a checkpoint, or only update its metadata if this step is saved."""
        assert self._checkpoints is not None
        state = self._repair_state(position, state)
        self._save_timer.restart()
        log = self.window.state() | {"sent_bytes": dict(self._sent_bytes)}
        progress = {"log": log, "evaluation_due": self._is_evaluation_due, "history": self.history.as_json()}
        wins_tie = self.history.is_best(position.step)
        with warn_on_write_error(METRICS):  # no checkpoint may be newer than its rows
            self.log.write_pending()
        self._run.storage.sync()
        if self._checkpoints.last == position.step:  # this step was saved before a resume, without its evaluation
            if self._mean is not None:
                parts.add_mean(self._run.storage.local, position.step, self._mean)
            self._checkpoints.amend(position.step, progress, score=score, wins_tie=wins_tie)
        else:
            stored, record = self._job.checkpoint(position, state)
            record |= progress | {"project": self._project}
            record["given_values"] = given_values(self._run.config)
            record["fingerprint"] = self._fingerprint
            self._checkpoints.save(position.step, stored, record, score=score, wins_tie=wins_tie, mean=self._mean)

    def _describe_interruption(self, position: Position) -> str:
        """Wait for the last save, and return a message that says where the run stopped and where it will resume."""
        cause = self._run.preemption.cause
        ended = f"ended at step {position.step} by {cause}, at {position.progress / self._job.num_steps:.0%} of the run"
        if self._checkpoints is None:
            return f"{ended}: without checkpoints (`config.checkpoint.every` is None) nothing of it is left here."
        if self._checkpoints.wait():
            return f"{ended}: the same command goes on from there."
        last = self._checkpoints.last
        return f"{ended}: the same command goes on from step {last}, that of step {position.step} could not be saved."

    def _open_log(self, start: Start, position: Position, rewinds: bool, labels: report.Labels) -> report.Log:
        """Write the config to the run's folder and open the log of metrics. One process per folder writes."""
        config = self._run.config
        storage = self._run.storage
        if self._run.hosts is None and not processes.is_first():
            return report.Log(None, num_steps=self._job.num_steps)
        with warn_on_write_error(CONFIG):
            rewrite(storage.local / CONFIG, json.dumps(as_json(config), indent=1))
            rewrite(storage.local / ORIGINS, origins_text(config, project=self._project))
        wandb = None
        if self._run.options.wandb is not None and processes.is_first():
            names = {"project": self._run.options.wandb, "name": storage.root.name, "notes": title(config)}
            wandb = tracking.Wandb(storage.local, as_json(config), **names)
        return report.Log(
            storage.local,
            num_steps=self._job.num_steps,
            first_step=start.step,
            progress=int(position.progress),
            last_row=start.step - 1 if start.is_evaluation_due else start.step,
            rewinds=rewinds,
            labels=labels,
            wandb=wandb,
            history=self.history.as_json(),
            has_peers=config.num_workers > 1,
            is_copy=not processes.is_first(),
        )


def title(config: Plan) -> str:
    """Return a short title for the run, from its algorithm, number of workers and task."""
    subject = tasks.subject(as_json(config))
    return subject if config.num_workers == 1 else f"{config.algorithm}, {config.num_workers} workers, {subject}"


def goodness(scores: Row, best: str | None = None) -> float:
    """Return the metric that selects the best model, signed so that higher is better.

    `best` is `Task.best`. None selects the metric of the built-in tasks: bits per byte, or else accuracy.

    >>> goodness({"eval/mean/loss": 2.0, "eval/mean/f1": 0.5}, "-loss")
    -2.0
    """
    if best is None:
        best = "-bits_per_byte" if "bits_per_byte" in scores else "accuracy"
    name = best.removeprefix("-")
    score = scores.get(f"eval/mean/{name}", scores.get(name, math.nan))
    return score if name == best else -score


def is_due(now: float, every: float, before: float) -> bool:
    """Whether a multiple of `every` lies after `before`, and at or before `now`.

    >>> [step for step in range(1, 8) if is_due(step, 2.5, step - 1)]
    [3, 5]
    """
    return now // every > before // every
