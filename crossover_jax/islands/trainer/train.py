"""Train one island of a run: a separate process that exchanges segments with other islands in the background.

The config is the same as for `train`, and `config.num_workers` is the number of islands. They gossip, or take outer
steps with `diloco`. From `config.crossover` they use `cut`, `segments`, `wire`, `rounds` and `local_steps`.

The run's clock counts the examples that all islands together have trained on. It drives the learning rate, the
evaluations and the end of the run. The roster tells an island who its peers are. After a crash, the same command
resumes from a peer's state, or from the island's own checkpoint if no peer is left.

`run_island` is the main path: `set_up` builds the `IslandProgram`, `starting_point` restores the
state, `join` connects to the peers, and `train_from` runs the loop.
"""

import contextlib
import dataclasses
import errno
import os
from collections.abc import Callable, Sequence
from typing import Any

import jax
from ml_collections import ConfigDict

from crossover_jax import islands
from crossover_jax.islands.trainer import joining as island_joining
from crossover_jax.islands.trainer.ended import Unfinished, has_nothing_left, mark_ended, require_final_model
from crossover_jax.islands.trainer.fitted import pin_batch_size
from crossover_jax.islands.trainer.job import IslandJob
from crossover_jax.islands.trainer.joining import say_above_bar
from crossover_jax.islands.trainer.planning.admission import check_step, must_offload
from crossover_jax.islands.trainer.planning.layout import fill_island_sizes
from crossover_jax.islands.trainer.planning.resolve import read_stored_settings, report_settings, resolve
from crossover_jax.islands.trainer.program import (
    IslandProgram,
    check_island_settings,
    initial_reference,
    is_seeded,
    make_island_program,
    single_island_config,
    site_label,
)
from crossover_jax.islands.trainer.record import island_record
from crossover_jax.islands.trainer.resume import Restored, restore_island, warn_of_new_site_data
from crossover_jax.islands.trainer.settings import Settings, check, expected_names, settings_from
from crossover_jax.islands.trainer.sites import Sites
from crossover_jax.islands.trainer.terms import connection_terms, data_settings
from crossover_jax.trainer import checkpoints, processes, tasks
from crossover_jax.trainer.checkpoints import continuation
from crossover_jax.trainer.checkpoints.resume import SAME, Resume, Start
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.core.sent_bytes import format_sent_bytes
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.hardware.announcement import announce
from crossover_jax.trainer.hardware.cluster import Cluster, survey
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.hooks import CheckpointHook, MetricsHook, StepHook
from crossover_jax.trainer.loop import Loop
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.reporting.baseline import with_baseline
from crossover_jax.trainer.reporting.closing import held_out_lines, say_verdict
from crossover_jax.trainer.run import Options, Run
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.optimizer import with_optimizer
from crossover_jax.trainer.settings.request import merge_layers
from crossover_jax.trainer.settings.stored import automatic_layout_keys, restore_plan
from crossover_jax.trainer.task import Task

PyTree = Any
# Errors of the roster's file system that may be temporary: it is full or unreachable.
TRANSIENT_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE)


@changes.scope()
def train_island(
    config: ConfigDict,
    workdir: str | os.PathLike,
    *,
    name: str,
    roster: islands.Roster | str | os.PathLike | None = None,
    join: str | None = None,
    found: bool | None = None,
    keys: str | os.PathLike | None = None,
    plain_text: bool = False,
    bind: str | None = None,
    advertise: str | None = None,
    patience: float = 60.0,
    timeout: float = 10.0,
    wait: float | None = None,
    weight: float = 1.0,
    local_batch_size: int | None = None,
    task: Task | Callable[..., Task] | str | None = None,
    devices: Sequence[jax.Device] | None = None,
    resume: Resume = SAME,
    profile: bool = False,
    wandb: str | None = None,
    on_step: StepHook | None = None,
    on_metrics: MetricsHook | None = None,
    on_checkpoint: CheckpointHook | None = None,
    should_stop: Callable[[], bool] | None = None,
) -> tuple[TrainState, list[Row]]:
    """Train as `crossover-jax island` does. It needs one of `roster`, `join` and `found`, and `keys` or `plain_text`.

    Args:
      config: from `load_config` or a config file. With `join`, the run's settings replace most of it.
      workdir: a folder or gs:// URL of this island alone. A run in it is resumed.
      name: of this island, unique in the run.
      roster: the peers: a folder, "dns:NAME:PORT", "a=HOST:PORT,b=HOST:PORT", or an `islands.Roster`.
      join: instead of a roster, the "HOST:PORT" of any island of the run.
      found: whether to start the run from the seed if it has not begun. None: the roster's folder decides.
      keys: the folder that `crossover-jax islands keys` made.
      plain_text: use no TLS: anyone who reaches the port can change the model.
      bind: the "HOST:PORT" to listen at. None: only dial out with `join`, and else a free port of the loopback.
      advertise: where others reach this island, if not at `bind`.
      patience: seconds after which an absent island counts as gone.
      timeout: seconds without progress after which a link has failed.
      wait: seconds to wait for a missing island. None: five times `patience`.
      weight: a factor on the weight of this island's data in the global loss.
      local_batch_size: examples per step of this island. None: its part of `config.batch_size`.
      task: replaces the config's model and data: a `Task`, a function that returns one, or "FILE:FUNCTION".
      devices: the devices to train on. None: all.
      resume: how this run may differ from the one in `workdir`.
      profile: whether to record steps 10 to 15 in `workdir/profile`.
      wandb: a project of Weights & Biases that gets the metrics too.
      on_step: called after each step.
      on_metrics: called with each new record of `metrics.jsonl`.
      on_checkpoint: called with the step and the folder of each new checkpoint, once it is complete.
      should_stop: asked after each step. If it returns True on any process, all save and raise `Preempted`.

    Returns:
      The last state, whose leaves have a leading axis of one worker, and the rows of `metrics.jsonl`. If the roster's
      folder says that the run has ended, they are the state with which this island has ended it, and no rows.

    Raises:
      islands.Mismatch: if this island differs from the run in its model, version, or data format (such as classes).
      islands.NoState: if there is no state to start from, or the roster is unreachable.
      RuntimeError: after the last save, if the model lacks a site, much of the work, or the final average.
      islands.Superseded: if a newer process has taken the name. Other errors are those of `trainer.train`.
    """
    settings = settings_from(
        name=name,
        roster=roster,
        join=join,
        found=found,
        keys=keys,
        plain_text=plain_text,
        bind=bind,
        patience=patience,
        wait=wait,
    )
    settings = settings._replace(advertise=advertise, timeout=timeout, weight=weight, local_batch_size=local_batch_size)
    config = with_arguments(config, task=task)
    prepare_gpus()  # takes effect only if JAX has not started yet
    options = Options(resume, profile, wandb, on_step, on_metrics, on_checkpoint, should_stop)
    return run_island(config, workdir, settings, devices or jax.devices(), options)


def train(
    config: ConfigDict,
    workdir: str | os.PathLike,
    settings: Settings,
    *,
    devices: Sequence[jax.Device] | None = None,
    resume: Resume = SAME,
    profile: bool = False,
    wandb: str | None = None,
    on_step: StepHook | None = None,
) -> TrainState:
    """Train one island like `train_island`, but from a `Settings` tuple, and return only the last state."""
    options = Options(resume, profile, wandb, on_step)
    state, _ = run_island(with_arguments(config), workdir, settings, devices or jax.devices(), options)
    return state


def run_island(
    config: ConfigDict,
    workdir: str | os.PathLike,
    settings: Settings,
    devices: Sequence[jax.Device],
    options: Options,
) -> tuple[TrainState, list[Row]]:
    """Set up and compile one island, join its peers, and train until the run ends."""
    own = freeze(config)
    resume = options.resume._replace(allow=[*options.resume.allow, *automatic_layout_keys(own)])
    with Run(own, options) as run:
        identity = {"--name": settings.name, "--local_batch_size": settings.local_batch_size}
        with run.setting_up(workdir, identity, needs_one_folder=True):
            announce(devices)
            cluster = survey(devices)
            record = island_joining.last_record(workdir)
            stored = island_record(record)
            island_program = set_up(run, settings, record, cluster, devices)
            if isinstance(settings.roster, islands.through):
                # Without a shared roster, also try the peer addresses that the checkpoint remembers.
                known = islands.through(*settings.roster.addresses, *(stored.members if stored else ()))
                settings = settings._replace(roster=known)
            restored, reference = starting_point(run, island_program, resume)
            task, kind = island_program.program.task, tasks.get_task_kind(island_program.config)
            start = continuation.with_fingerprint(
                restored.start, island_program.config, task, run.storage.root, resume.allow
            )
            if must_offload(island_program.compile, island_program.config, island_program.program.task, cluster):
                processes.say("the outer state rests in the hosts' memory (config.diloco.offload): steps are slower")
                island_program = island_program._replace(
                    exchange={"algorithm": dataclasses.replace(island_program.exchange["algorithm"], offload=True)}
                )
            island = make_island(island_program, settings, start.state, reference)
            del reference  # the island has a copy
            run.at_end(island.leave)
            sites = Sites(
                island_program,
                island,
                weight=settings.weight,
                wait=settings.wait,
                record={"sites": stored.sites, "trained": stored.trained} if stored else None,
                expected=expected_names(settings),
                say=say_above_bar,
            )
            if has_nothing_left(run.storage.root, int(sites.turn.total), settings, restored):
                continuation.require_no_unused_changes(start, run.storage.root, kind, options.resume.allow)
                require_final_model(stored, settings.name)
                return start.state, []
            # Compile before joining: from then on, the peers count on this island.
            check_step(island_program.compile(), island_program.config, island_program.program.task, cluster)
            island.compile()
            start = with_baseline(start, island_program.evaluate, island_program.program.task)
            start = start._replace(state=join(island, restored, settings))
            checkpoints.set_aside(run.storage.root, restored.damaged)
            del restored  # its state and outer state have been replaced
        processes.say(f"{island.life} begins from {island.status()['origin']}, at {island.clock:.0f} examples")
        job = IslandJob(island_program, settings, island, sites, stored)
        if record and stored and record.examples >= sites.turn.total:
            job.mean_of, job.shortfall = stored.mean_of, stored.shortfall
        if job.mean_of is None:
            warn_of_new_site_data(start)
            sites.begin()
        else:  # the final averaging is already done, so do not wait for the peers again
            continuation.require_no_unused_changes(start, run.storage.root, kind, options.resume.allow)
        state = train_from(run, job, start)
        mark_ended(settings.roster, int(sites.turn.total))
        with processes.agreement():
            if job.shortfall and processes.is_first():  # only that host hears of the peers in time
                raise Unfinished(job.shortfall)
        return state, job.rows


def train_from(run: Run, job: IslandJob, start: Start) -> TrainState:
    """Run the island's training loop until all islands together have trained on the run's examples.

    Raises `Diverged` and, after SIGTERM or Ctrl-C, `Preempted`.
    """
    # On several hosts the first exchange compiles. Mark the island as busy, so that joining peers do not time out.
    with job.island.working():
        # Wait for the peers before the loop is built, since the run's length depends on their data.
        state = job.wait(start.state, run.preemption.poll)
    if job.sites.turn.is_waiting:
        raise run.preemption.error(f"ended by {run.preemption.cause} before its first step: the same command goes on.")
    position = job.position(start.step)
    if position.is_last and job.mean_of is None:
        state = job.finish(state)
    with (
        Loop(run, job, start, position, rewinds=False, labels=job.labels) as loop,
        contextlib.closing(job.batches()) as batches,
    ):
        with job.island.working():
            loop.begin(state)
        while not position.is_last:
            state = job.wait(state, run.preemption.poll)
            state = loop.step(position.step + 1, job.step, state, next(batches), position.step)
            state = job.exchange(state)
            position = job.position(position.step + 1)
            if position.is_last:
                state = job.finish(state)
            with job.island.working():
                loop.after_step(position, state)
        loop.end()
    job.rows = loop.log.rows
    if job.rows:
        row = job.rows[-1]
        lines = {"held-out data": tasks.describe_eval_data(run.config, job.task)}
        lines |= held_out_lines(row, loop.history, has_peers=False) | format_sent_bytes(row)
        say_verdict(lines, loop.history, row["step"])
    return state


def set_up(
    run: Run, settings: Settings, record: Record | None, cluster: Cluster, devices: Sequence[jax.Device]
) -> IslandProgram:
    """Complete `run.config` from the run's settings and this machine's devices, and build the island's program."""
    may_change = list(run.options.resume.allow)
    with processes.agreement():
        check(settings)
        config = run.config
        if isinstance(settings.roster, islands.through) and settings.roster.addresses:
            # With --join, the island adopts the settings of the run that it joins.
            seconds = max(2 * settings.patience, settings.wait)
            config = island_joining.config_of_run(
                config, None if may_change else record, settings.roster, settings.name, settings.tls, seconds
            )
        config = merge_layers(config)
        check_island_settings(with_optimizer(config, num_workers=1))
    stored = island_record(record)
    if stored and stored.local_batch_size != settings.local_batch_size:
        may_change += automatic_layout_keys(config)
    config = restore_plan(config, read_stored_settings(record, may_change=may_change))
    run_batch_size = None
    if settings.local_batch_size is not None:  # all sizes are chosen as if every island had this one's batch
        sized = fill_island_sizes(config, num_devices=cluster.num_devices)
        run_batch_size, config = sized.batch_size, pin_batch_size(config, sized.num_workers * settings.local_batch_size)
    config, task, _ = resolve(config, cluster, devices)
    with processes.agreement() as fields:
        island_program = make_island_program(
            config,
            place_workers(single_island_config(config), devices),
            task=task,
            run_batch_size=run_batch_size,
            is_pooled_length=not stored or stored.is_pooled_length,
        )
        fields |= {"data": island_program.record["data"]}
    run.config = config if run_batch_size is None else pin_batch_size(config, run_batch_size)
    report_settings(run.config, task, island_program.program.shapes.params, num_steps=island_program.fixed_steps)
    return island_program


def starting_point(run: Run, island_program: IslandProgram, resume: Resume) -> tuple[Restored, PyTree]:
    """Restore or initialize the training state, and return it with the reference weights for deltas.

    It never holds two states at once.
    """
    initial = island_program.init()
    reference = initial_reference(island_program, initial)
    if not checkpoints.steps(run.storage.root):
        return Restored(Start(initial)), reference
    shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding), initial)
    del initial
    restored = restore_island(run.storage.root, island_program.record, shapes, resume)
    if restored.clock is None:  # all checkpoints are damaged
        restored = restored._replace(start=Start(island_program.init()))
    return restored, reference


def make_island(
    island_program: IslandProgram, settings: Settings, state: TrainState, reference: PyTree = None
) -> islands.Island:
    """Create the `islands.Island` that exchanges this process's parameters with its peers."""
    return islands.Island(
        settings.roster,
        settings.name,
        like=state.params,
        tls=settings.tls,
        bind=settings.bind,
        advertise=settings.advertise,
        patience=settings.patience,
        timeout=settings.timeout,
        seed=island_program.config.seed,
        transport=settings.transport,
        reference=reference,
        reference_is_seeded=is_seeded(island_program),
        terms=connection_terms(island_program.config, island_program.program.task),
        donate=True,
        label=site_label(island_program),
        settings=island_program.record["given"]
        | {"steps": island_program.fixed_steps}
        | data_settings(island_program.config, island_program.program.task),
        **island_program.exchange,
    )


def join(island: islands.Island, restored: Restored, settings: Settings) -> TrainState:
    """Join the run and return the training state to continue from, which may be a peer's.

    Raises `NoState` if the roster is unavailable for now, and `ValueError` if it can never be used.
    """
    try:
        with island_joining.progress_bar() as progress:
            return island.join(
                restored.start.state,
                restored.clock,
                found=settings.found,
                progress=progress,
                outer_state=restored.outer_state,
            )
    except OSError as error:
        if error.errno in TRANSIENT_ERRNOS:
            raise islands.NoState(f"`--roster` cannot be used now: {error}") from error
        if error.filename is not None and isinstance(settings.roster, islands.directory):
            raise ValueError(
                f"`--roster` must be a folder that all islands can write to, got {settings.roster.path} "
                f"({error.strerror}: {error.filename})."
            ) from error
        raise
