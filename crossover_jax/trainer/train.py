"""Train a model by AllReduce-SGD, SGP, Crossover-SGD or a related algorithm, on a mesh or simulated on one device.

`train` is the main path: `settle_config` turns the request into a plan, `set_up` compiles a `MeshJob`,
`starting_point` restores or initializes the state, and `train_from` runs the loop. A row is one line of metrics.jsonl,
and a record is a checkpoint's JSON metadata.
"""

import contextlib
import dataclasses
import functools
import gc
import itertools
import os
import pathlib
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, processes, tasks
from crossover_jax.trainer.checkpoints import continuation, hosts, parts, single_replica
from crossover_jax.trainer.checkpoints.facts import model_facts
from crossover_jax.trainer.checkpoints.project import describe_project
from crossover_jax.trainer.checkpoints.resume import SAME, Resume, Start, check_record, first_or_restored
from crossover_jax.trainer.checkpoints.stored_run import with_comparable_data
from crossover_jax.trainer.configs.config import is_given
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import streams_between_workers
from crossover_jax.trainer.core.applied_rate import applied_schedule
from crossover_jax.trainer.core.evaluate import Evaluator, evaluator_for_training
from crossover_jax.trainer.core.exchange_bytes import wire_bytes_per_step
from crossover_jax.trainer.core.graph_gossip import busiest_bytes
from crossover_jax.trainer.core.program import (
    Program,
    abstract_batch,
    build_program,
    count_steps,
    place_workers,
    train_batches,
)
from crossover_jax.trainer.core.rounding import RoundingWatch
from crossover_jax.trainer.core.sent_bytes import Traffic, count_traffic
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.core.step import Diverged, TrainState
from crossover_jax.trainer.data.partition import Partition
from crossover_jax.trainer.data.streams import Ordered
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.files.workdir import (
    DIVERGED,
    FINISHED,
    METRICS,
    ORIGINS,
    Row,
    read_rows,
    record_outcome,
    rewrite,
    warn_on_write_error,
)
from crossover_jax.trainer.hardware.announcement import announce
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.environment import prepare_gpus, require_nccl_for
from crossover_jax.trainer.hardware.memory import num_bytes
from crossover_jax.trainer.hooks import CheckpointHook, MetricsHook, StepHook
from crossover_jax.trainer.loop import Loop, Position, title
from crossover_jax.trainer.planning.admission import check_step
from crossover_jax.trainer.planning.cores import avoid_cache_for, avoid_page_faults, num_cores, spread_over_cores
from crossover_jax.trainer.processes import Preempted, changes
from crossover_jax.trainer.processes.spare_devices import own_devices
from crossover_jax.trainer.quoting import for_shell
from crossover_jax.trainer.reporting.baseline import make_criteria, with_baseline
from crossover_jax.trainer.reporting.closing import results, say_verdict
from crossover_jax.trainer.reporting.hierarchy import describe_hierarchy
from crossover_jax.trainer.reporting.verdict import Criteria, History
from crossover_jax.trainer.reporting.window import Summary
from crossover_jax.trainer.run import Options, Run
from crossover_jax.trainer.settings.checks import as_json, device_counts, fingerprint, versions
from crossover_jax.trainer.settings.effects import report_settings
from crossover_jax.trainer.settings.learning_rate import automatic_muon_keys
from crossover_jax.trainer.settings.link import suggest_link_flag
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.origins import origins_text
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_devices, resolve
from crossover_jax.trainer.settings.stored import automatic_layout_keys, read_stored_settings, restore_plan
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.partitioning import make_partition, write_partition
from crossover_jax.workers.mesh import SharedDevices, Workers

PyTree = Any
CORES = "cores that share the workers"  # in the provenance of a checkpoint


@changes.scope()
def train(
    config: ConfigDict,
    workdir: str | os.PathLike,
    *,
    task: Task | Callable[..., Task] | str | None = None,
    algorithm: Callable[..., cj.Algorithm] | str | None = None,
    devices: Sequence[jax.Device] | None = None,
    resume: Resume = SAME,
    profile: bool = False,
    wandb: str | None = None,
    on_step: StepHook | None = None,
    on_metrics: MetricsHook | None = None,
    on_checkpoint: CheckpointHook | None = None,
    should_stop: Callable[[], bool] | None = None,
) -> tuple[TrainState, list[Row]]:
    """Train as `crossover-jax train` does. With many hosts, call `jax.distributed.initialize` first, then this on all.

    Args:
      config: from `load_config` or a config file. It is not changed: `workdir/config.json` has what was chosen.
      workdir: a folder, or gs://BUCKET/FOLDER. If it has checkpoints, the run resumes from the newest undamaged one.
        Hosts that do not share the folder each keep their own workers in it, and a new host takes a peer's.
      task: replaces the config's model and data: a `Task`, a function that returns one, or "FILE:FUNCTION".
        The other keys stay; for the defaults of --task, pass the task to `load_config` instead.
      algorithm: replaces the config's: one of ours by its name, "FILE:FUNCTION", or a function that takes the optimizer
        and any of `num_workers`, `params` and `specs`, and returns a `crossover_jax.Algorithm`.
      devices: the devices to train on. None: all.
      resume: how this run may differ from the one in `workdir`.
      profile: whether to record steps 10 to 15 in `workdir/profile`.
      wandb: a project of Weights & Biases that gets the metrics too.
      on_step: called after each step, or each `config.period` of them.
      on_metrics: called with each new record of `metrics.jsonl`.
      on_checkpoint: called with the step and the folder of each new checkpoint, once it is complete.
      should_stop: asked after each step. If it returns True on any process, all save and raise `Preempted`.

    Returns:
      The last state, whose leaves have a leading axis of workers, and the rows of `metrics.jsonl`.

    Raises:
      ValueError: for settings that do not fit together, or differ from the checkpoints'.
      data.DataMissing: if the data cannot be found.
      Diverged: if the loss is not finite, or the workers still oscillate at the end.
      Preempted: after a signal to end or `should_stop`, once the state is saved.
      NotSaved, report.Unwritten, BucketError: if the results would be lost.
    """
    prepare_gpus()  # takes effect only if JAX has not started yet
    devices = own_devices() if devices is None else devices
    request = make_request(with_arguments(config, task=task, algorithm=algorithm))
    options = Options(resume, profile, wandb, on_step, on_metrics, on_checkpoint, should_stop)
    with Run(request, options) as run:
        with contextlib.ExitStack() as set_up_scope, run.setting_up(workdir):
            announce(devices)
            if is_given(request, "num_workers"):  # before any data are read
                require_savable_workers(run)
            with processes.agreement():
                saved_steps = checkpoints.steps(run.storage.root)
                if processes.is_first() and not saved_steps:
                    require_no_orphaned_rows(run.storage.local, run.storage.root)
                    set_up_scope.enter_context(storing_command(run))
            resume_hint = "" if request.checkpoint.every is None else f"; --workdir={for_shell(workdir)} resumes it"
            processes.say(f"this run is in {workdir}{resume_hint}")
            if saved_steps:
                processes.say(f"resuming from its checkpoint of step {saved_steps[-1]}")
            settled = settle_config(request, run.storage.root, devices, resume)
            run.config, task, cluster, resume = settled.config, settled.task, settled.cluster, settled.resume
            run.slow_steps = settled.slow_steps
            require_savable_workers(run)
            with processes.agreement():
                workers = place_workers(run.config, settled.devices)
            if isinstance(workers, jax.sharding.Mesh | SharedDevices):
                processes.say(f"hierarchy: {describe_hierarchy(workers)}")
            stored_cores = settled.record.provenance.get(CORES, 1) if settled.record else None
            workers = spread_over_cores(run.config, task, cluster, workers, stored_cores)
            job = set_up_on_cores(run.config, task, workers)
            require_nccl_for(job.step)
            check_step(job.step, run.config, task, cluster)
            start = starting_point(run, job, resume)
        cluster_text = (
            f"{jax.process_count()} processes, {jax.device_count()} devices, " if jax.process_count() > 1 else ""
        )
        has_stopped = History.from_json(start.history).is_exhausted(run.config.early_stopping)
        is_complete = (start.step == job.num_steps or has_stopped) and not start.is_evaluation_due
        work = f"{job.num_steps - start.step} steps" + (f" after step {start.step}" if start.step else "")
        if is_complete:
            work = f"is already complete at step {start.step}"
        processes.say(f"{cluster_text}set up in {run.setup_seconds:.0f} s after the imports; training {work}")
        if is_complete:
            kind = tasks.get_task_kind(run.config)
            continuation.require_no_unused_changes(start, run.storage.root, kind, options.resume.allow)
            # A run that was cut to the step that it had reached may not have averaged its workers there.
            if run.hosts is not None and processes.any_process(not parts.has_mean(run.storage.root, start.step)):
                job.evaluator(
                    start.step, start.state, on_mean=functools.partial(parts.add_mean, run.storage.local, start.step)
                )
        if is_complete and (unused := [key for key in start.changed if key not in continuation.LENGTH_KEYS]):
            processes.say(f"note: no step is left for the new {', '.join(unused)}, so the metrics are the old ones")
            return start.state, read_rows(run.storage.local, start.step) if processes.is_first() else []
        if job.partition is not None:
            write_partition(run.storage.local, job.partition, task)
        elif not isinstance(task.train_data, Ordered):
            continuation.warn_of_unread_examples(
                start,
                num_steps=job.num_steps,
                num_examples=len(task.train_data),
                batch_size=run.config.batch_size,
                period=run.config.period,
                seed=run.config.seed,
            )
        # This loop repeats only after a divergence, to roll back to the last checkpoint.
        while True:
            job.rollbacks = max(job.rollbacks, start.rollbacks)
            try:
                return train_from(run, job, start)
            except Diverged as error:
                if not may_roll_back(run, job):
                    record_outcome(run.storage.local, DIVERGED, job.task.best)
                    raise
                processes.say(f"WARNING: {error}")
            gc.collect()  # the error's traceback kept the diverged state in memory
            if run.hosts is not None:  # some hosts may lack the last checkpoint
                run.reconcile_folders()
            start = starting_point(run, job, resume)
            job.rollbacks += 1
            processes.say(f"rollback {job.rollbacks} to step {start.step}, the data in another order")


def train_from(run: Run, job: "MeshJob", start: Start) -> tuple[TrainState, list[Row]]:
    """Run all steps from `start` on. Raises `Diverged` and, after SIGTERM, `Preempted`."""
    state = start.state
    period = run.config.period
    rounding = RoundingWatch(run.config, job.task)
    position = job.position(start.step)
    with (
        Loop(run, job, start, position, rewinds=True, traffic=job.traffic, slow_steps=run.slow_steps) as loop,
        contextlib.closing(job.batches(start.step)) as batches,
        drawing_curves(run, loop.log.rows),
    ):
        loop.begin(state)
        state = loop.latest(state)
        for step in range(start.step + period, job.num_steps + 1, period):
            if loop.stops_early:
                processes.say(
                    f"stopped early at step {step - period} of {job.num_steps}, after {loop.history.num_stale} "
                    "evaluations without a new best score: `export --step=best` takes the best model"
                )
                break
            steps_before = job.program.place_step(step - period)
            state = loop.step(step, job.step, state, next(batches), steps_before, job.frozen)
            scores = loop.after_step(job.position(step), state)
            state = loop.latest(state)
            if scores is not None:
                rounding.look(state.params, scores["consensus_distance"])
        loop.log.end()
        loop.end()
    record_outcome(run.storage.local, FINISHED, job.task.best)
    # If the run had already ended, only the first process has rows. The last row has no evaluation if `steps` was
    # lowered to the step that the run had reached.
    rows = loop.log.rows
    if rows and "eval/mean/loss" in rows[-1]:
        seconds = {"set-up": run.setup_seconds, **loop.window.seconds}
        row_length = None if job.task.language_model is None else run.config.dataset.sequence
        lines = {"held-out data": tasks.describe_eval_data(run.config, job.task)}
        lines |= results(run.config, rows[-1], seconds, loop.history, row_length)
        say_verdict(lines, loop.history, rows[-1]["step"])
    return state, rows


@dataclasses.dataclass
class MeshJob:
    """Everything that a run on a mesh needs besides its state."""

    config: Plan
    workers: Workers
    program: Program
    frozen: PyTree  # the task's frozen weights, on the devices
    step: jax.stages.Compiled
    evaluator: Evaluator
    learning_rate: Callable[[np.int32], jax.Array] | None  # the schedule, by completed steps; None if unknown
    num_steps: int
    wire_bytes: float  # that a worker sends per step
    traffic: Traffic
    provenance: dict[str, Any]  # versions, and digests of what the settings produced
    partition: Partition | None = None  # None: the workers are IID
    rollbacks: int = 0  # each rollback reshuffles the data

    @property
    def task(self) -> Task:
        return self.program.task

    @property
    def steps_per_epoch(self) -> float:
        return len(self.task.train_data) / self.config.batch_size

    @property
    def leaves(self) -> list[str]:
        """The names of the model's parameter arrays."""
        return self.program.leaves

    @functools.cached_property
    def criteria(self) -> Criteria:
        """The criteria by which the run's results are judged for its closing warnings."""
        return make_criteria(self.config, self.task, self.program.shapes.model_state)

    @functools.cached_property
    def busiest_bytes(self) -> dict[str, float]:
        """The most bytes that any worker sends per step, as a metrics dict; {} except for gossip on a graph."""
        return busiest_bytes(self.config, self.wire_bytes)

    def position(self, step: int) -> Position:
        """Return the run's progress at `step`, and whether that is the last step."""
        return Position(step, progress=step, is_last=step == self.num_steps)

    def batches(self, first_step: int) -> Generator[PyTree, None, None]:
        """Yield the training batches after `first_step` on the devices, `config.period` steps at a time."""
        single = train_batches(
            self.config, self.task.train_data, self.program.batch_part, first_step, self.rollbacks, self.partition
        )
        with contextlib.closing(single):
            while True:
                yield self.program.place_batch(list(itertools.islice(single, self.config.period)))

    def row(self, position: Position, summary: Summary) -> Row:
        """Build one row of `metrics.jsonl` from training metrics, throughput and sent bytes.

        Loss and metrics are means over the workers and the row's steps; the learning rate is the last step's.
        """
        config = self.config
        with jax.transfer_guard("allow"):
            step = np.int32(position.step - 1)
            rate = {"learning_rate": float(self.learning_rate(step))} if self.learning_rate else {}
        row = {
            "step": position.step,
            "epoch": position.step / self.steps_per_epoch,
            **summary.row(),
            **rate,
            "examples_per_second": summary.steps_per_second * config.batch_size,
            "wire_bytes_per_step": self.wire_bytes,
            **self.busiest_bytes,
        }
        unit, per_example = self.task.unit, self.task.mean_weight
        if unit is not None and per_example is not None:
            row[f"{unit}s_per_second"] = row["examples_per_second"] * per_example
            row[f"wire_bytes_per_{unit}"] = self.wire_bytes * config.num_workers / (config.batch_size * per_example)
        return row

    def checkpoint(self, position: Position, state: TrainState) -> tuple[TrainState, dict[str, Any]]:
        """Return the state, and the metadata that is saved with it."""
        streams = streams_between_workers(self.config)
        return state, {
            "examples": position.step * self.config.batch_size,
            "rollbacks": self.rollbacks,
            "num_steps": self.num_steps,
            "anchor": self.config.basis.anchor,
            "num_workers": self.config.num_workers,
            "config": as_json(self.config) | {"data": self.provenance["data"]},
            "provenance": self.provenance,
            "model": model_facts(self.task, self.program.algorithm, is_shared_weights=streams and not position.is_last),
        }


class Settled(NamedTuple):
    """A run's final settings, with what was built to choose them."""

    config: Plan
    task: Task
    slow_steps: SlowStepWatch | None
    cluster: Cluster
    devices: Sequence[jax.Device]  # those that the workers fit
    resume: Resume  # which also allows the changes that the trainer has made
    record: Record | None  # of the newest checkpoint


def settle_config(
    request: Plan, root: RunPath | None, devices: Sequence[jax.Device], resume: Resume, *, with_data: bool = True
) -> Settled:
    """Choose all automatic settings, and raise `ValueError` if they cannot resume the run in `root`."""
    with processes.agreement() as fields:
        record = None if root is None else checkpoints.load_newest_record(root)
        fields["the newest checkpoint in `workdir`"] = record and record.step  # a dry run reconciles no folders
        stored = read_stored_settings(record, may_change=resume.allow, resizes=resume.matrix is not None)
        config = restore_plan(request, stored)
    cluster, devices = choose_devices(config, devices)
    config, task, slow_steps = resolve(config, cluster, devices if with_data else None)
    allowed_by_user = resume.allow
    resume = resume._replace(allow=[*resume.allow, *automatic_layout_keys(request), *automatic_muon_keys(config)])
    if root is not None and record is not None and with_data:
        with processes.agreement():
            now = as_json(config) | {"data": tasks.digests(task)}
            check_record(root, with_comparable_data(record, config, task), now, resume)
            require_steps_ahead(config, record.step, count_steps(config, task.train_data))
            config = continuation.with_anchor(config, record, task, allowed_by_user)
    suggest_link_flag(config, task, jax.process_count())
    return Settled(config, task, slow_steps, cluster, devices, resume, record)


def require_savable_workers(run: Run) -> None:
    """Raise `ValueError` if the processes share no folder, and cannot each save their own workers."""
    if run.hosts is not None and run.config.num_workers is not None:
        hosts.require_whole_workers(run.config.num_workers, is_single_replica=run.config.checkpoint.single_replica)


def require_steps_ahead(config: Plan, step: int, num_steps: int) -> None:
    """Raise `ValueError` unless a run of `num_steps` can go on after `step`."""
    behind = "that the run in `workdir` has behind it"
    if step > num_steps:
        raise ValueError(f"`config.steps` must be at least the {step} {behind}, got {num_steps}.")
    if step % config.period:
        raise ValueError(f"`config.period` must divide the {step} steps {behind}, got {config.period}.")


def set_up_on_cores(config: Plan, task: Task, workers: Workers) -> MeshJob:
    """Compile the job, falling back to one device if its step cannot be spread over CPU cores.

    A step with an ordered callback is such a case.
    """
    if num_cores(workers) > 1:
        try:
            return set_up(config, task, workers)
        except (ValueError, NotImplementedError) as error:
            processes.say(f"cores: trying one device instead, after: {error}")
            workers = config.num_workers
    return set_up(config, task, workers)


class CheckedJob(NamedTuple):
    """What is known of a job before it is compiled."""

    program: Program
    num_steps: int
    schedule: optax.Schedule | None
    partition: Partition | None
    digests: dict[str, Any]  # on which all processes agree


def check_job(config: Plan, task: Task, workers: Workers) -> CheckedJob:
    """Trace the optimizer and the exchange, and check that all processes agree on them. Raises `ValueError`."""
    with processes.busy_with("tracing the optimizer and the exchange"), processes.agreement() as fields:
        num_steps = count_steps(config, task.train_data)
        program = build_program(config, task, workers, num_steps)
        single_replica.check_algorithm(as_json(config), program.algorithm)
        report_settings(config, task, program.shapes.params, num_steps=num_steps)
        schedule = applied_schedule(config, program.shapes.params, num_steps)
        train_batches(config, task.train_data, program.batch_part).close()  # raises now if no batch can be built
        fields |= fingerprint(config, program) | {"data": tasks.digests(task)}
        if (partition := make_partition(config, task)) is not None:
            fields["the partition of the data"] = partition.digest
    return CheckedJob(program, num_steps, schedule, partition, fields)


def set_up(config: Plan, task: Task, workers: Workers) -> MeshJob:
    """Build the job, and compile its step and evaluation."""
    program, num_steps, schedule, partition, fields = check_job(config, task, workers)
    state = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    batch = abstract_batch(config, task.train_data, workers)
    with processes.busy_with("reading the frozen weights"):
        frozen = program.place_frozen()
    with processes.busy_with("compiling the training step"):
        arguments = state, batch, program.place_step(0), frozen
        if num_cores(workers) > 1:
            avoid_cache_for(program.step.trace(*arguments))
        step = program.step.lower(*arguments).compile()
        avoid_page_faults(step, workers)
    with processes.busy_with("compiling the evaluation"):
        evaluator = evaluator_for_training(config, program, workers, frozen)
        evaluator.compile(state)  # if it does not fit into memory, that shows now and not after an epoch
        traffic = count_traffic(config, program, evaluator, num_steps)
    if single_replica.is_wanted(as_json(config)):
        traffic = traffic._replace(checkpoint=num_bytes(single_replica.abstract_replica(state)) // config.num_workers)
    return MeshJob(
        config=config,
        workers=workers,
        program=program,
        frozen=frozen,
        step=step,
        evaluator=evaluator,
        partition=partition,
        learning_rate=None if schedule is None else jax.jit(schedule),
        num_steps=num_steps,
        wire_bytes=wire_bytes_per_step(program.algorithm, program.shapes.params, config),
        traffic=traffic,
        provenance={**versions(), **fields, "devices of each process": device_counts(), CORES: num_cores(workers)},
    )


def require_no_orphaned_rows(local: pathlib.Path, root: RunPath) -> None:
    """Raise `ValueError` if the `local` copy of a folder without checkpoints has metrics, which would be lost."""
    if (local / METRICS).exists() and (local / METRICS).stat().st_size:
        raise ValueError(
            f"`workdir` must not hold the {METRICS} of a run without checkpoints, got {root}: name another one."
        )


@contextlib.contextmanager
def storing_command(run: Run) -> Iterator[None]:
    """Store a new run's command before the block sets it up, so that --workdir alone can start it again.

    If the block fails, the folder keeps its earlier command, or else notes that this one may need a correction.
    """
    path = run.storage.local / ORIGINS
    config = run.config
    project = describe_project(as_json(config), run.storage.root)._asdict()
    earlier = path.read_text(errors="replace") if path.exists() else None
    rewrite(path, origins_text(config, project=project))
    run.storage.sync()
    try:
        yield
    except Exception as error:
        if not isinstance(error, Preempted):
            with contextlib.suppress(OSError):  # the first error matters more
                rewrite(path, earlier or origins_text(config, project=project, was_refused=True))
        raise


def starting_point(run: Run, job: MeshJob, resume: Resume) -> Start:
    """Restore the newest undamaged checkpoint, or initialize the training state.

    Raises `ValueError` if this job cannot continue from the checkpoint.
    """
    config = run.config
    start = first_or_restored(run.storage.root, config, job.program, job.workers, job.provenance, resume, run.hosts)
    require_steps_ahead(config, start.step, job.num_steps)
    start = continuation.with_same_update(start, config, job.provenance, resume.allow)
    start = continuation.with_fingerprint(start, config, job.task, run.storage.root, resume.allow)
    return with_baseline(start, job.evaluator, job.task)


def may_roll_back(run: Run, job: MeshJob) -> bool:
    """Whether a run that has diverged tries again."""
    if run.config.on_nan != "rollback" or job.rollbacks >= run.config.max_rollbacks:
        return False
    return bool(checkpoints.steps(run.storage.root))


@contextlib.contextmanager
def drawing_curves(run: Run, rows: list[Row]) -> Iterator[None]:
    """Plot the training curves to `curves.png` when the block ends, also if the run was stopped."""
    try:
        yield
    finally:
        if rows and processes.is_first():
            try:
                from crossover_jax.trainer.reporting import curves  # matplotlib is slow to import

                with warn_on_write_error("curves.png"):
                    curves.draw_curves(
                        rows, run.storage.local / "curves.png", title(run.config), run.config.num_workers > 1
                    )
            except Exception as error:  # a failed plot must not cost the run its results
                processes.say(f"WARNING: curves.png could not be drawn: {error!r}")
