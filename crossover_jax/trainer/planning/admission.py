"""Refuses a run that does not fit in memory, if possible before a language model is downloaded.

The checks become more exact as start-up proceeds: `check_before_reading`, `check_before_download`, `check_state_fits`,
and `check_step` on the compiled step. `cluster.pool_bytes` is the memory that JAX may use on one device, or None if
that is unknown, as on CPUs.
"""

import contextlib
import io
from collections.abc import Iterator, Sequence

import jax

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.program import count_steps, place_workers
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import total_bytes
from crossover_jax.trainer.models.target import planning
from crossover_jax.trainer.planning import verdicts
from crossover_jax.trainer.planning.footprint import Footprint
from crossover_jax.trainer.planning.programs import AbstractRun, DoesNotFit
from crossover_jax.trainer.settings.checks import run_identity
from crossover_jax.trainer.settings.layout import planned_language_task
from crossover_jax.trainer.settings.link import parse_link
from crossover_jax.trainer.task import Task


def check_before_reading(config: Plan, cluster: Cluster, devices: Sequence[jax.Device]) -> None:
    """Refuse a wrong link or layout, and processes whose configs differ, before any data are read."""
    with processes.agreement() as fields:
        fields |= run_identity(config)
        if config.link is not None:
            parse_link(config.link)
        place_workers(config, devices)


def check_state_fits(config: Plan, task: Task, cluster: Cluster) -> None:
    """Raise `DoesNotFit` if the devices cannot hold the training state."""
    if cluster.pool_bytes is not None:
        _require_room_for_state(Footprint(config, task, cluster), config, task, cluster)


def has_room(config: Plan, task: Task, cluster: Cluster) -> bool:
    """Return whether the run's estimated memory fits the devices with a margin.

    All processes must call this, and all get the same answer.
    """
    if cluster.pool_bytes is None:
        return True
    is_roomy = Footprint(config, task, cluster).fits_with_margin(config.inner.fsdp, config.micro_batches)
    return not processes.any_process(not is_roomy)


def check_step(step: jax.stages.Compiled, config: Plan, task: Task, cluster: Cluster) -> None:
    """Print the compiled step's memory, and raise `DoesNotFit` if it exceeds a device's.

    Warns if less than a tenth is to spare.

    All processes must call this, outside of any `agreement`.
    """
    if cluster.pool_bytes is None or cluster.target.platform == "tpu":  # the TPU compiler checks memory itself
        return
    size = total_bytes(step.memory_analysis())
    enforce_verdict(verdicts.judge({"step": {"total_bytes_per_chip": size}}, config, task, cluster), cluster)


def check_before_download(config: Plan, cluster: Cluster, devices: Sequence[jax.Device]) -> None:
    """Raise `DoesNotFit` for a language model that is too large. Where the estimate leaves a doubt, compile the run."""
    if cluster.pool_bytes is None:
        return
    with processes.agreement():
        task = planned_language_task(config, cluster)
        if task is None:
            return
        footprint = Footprint(config, task, cluster)
        if not tasks.get_task_kind(config).is_user_code:  # a user's real task may need less than this placeholder
            _require_room_for_state(footprint, config, task, cluster)
        if footprint.fits_with_margin(config.inner.fsdp, config.micro_batches):
            return
        task = make_task_to_compile(config, cluster)
        run = AbstractRun(config, task, devices, num_steps=count_steps(config, task.train_data))
    with advising(config, task, cluster):
        phases = run.compile_phases()
    enforce_verdict(verdicts.judge(phases, config, task, cluster), cluster)


def make_task_to_compile(config: Plan, cluster: Cluster) -> Task:
    """Say that the run is compiled from shapes, and build its task with data but without weights."""
    processes.say("memory may be short: compiling the run from shapes, before any weight is downloaded")
    with planning(cluster.target), contextlib.redirect_stdout(io.StringIO()):  # avoid printing messages twice
        return tasks.make_task(config)


def _require_room_for_state(footprint: Footprint, config: Plan, task: Task, cluster: Cluster) -> None:
    """Raise `DoesNotFit`, with suggestions, if weights and optimizer state alone exceed a device's memory."""
    with advising(config, task, cluster):
        verdicts.require_room_for_state(footprint.held(config.inner.fsdp).total, cluster)


@contextlib.contextmanager
def advising(config: Plan, task: Task, cluster: Cluster) -> Iterator[None]:
    """Add to a `DoesNotFit` of the block the changes with which the run would fit."""
    try:
        yield
    except DoesNotFit as error:
        raise DoesNotFit(f"this run {verdicts.refusal(str(error), config, task, cluster)}") from None


def enforce_verdict(verdict: verdicts.Verdict, cluster: Cluster) -> None:
    """Print a verdict on memory, or raise `DoesNotFit` if the run exceeds the devices' pool."""
    assert cluster.pool_bytes is not None
    if verdict.fits:
        processes.say(f"memory: {verdict.reason}")
    elif verdict.needed_bytes_per_chip is None or verdict.needed_bytes_per_chip > cluster.pool_bytes:
        raise DoesNotFit(f"this run {verdict}")
    else:
        processes.say(f"WARNING: {verdict.reason} If it does, try {'; or '.join(verdict.alternatives)}.")
