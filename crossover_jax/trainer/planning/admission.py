"""Makes the task of a run that fits its devices, and refuses any other before a language model is downloaded."""

import contextlib
import io
from collections.abc import Sequence

import jax
import ml_collections

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import recording_reads
from crossover_jax.trainer.core.program import steps_of
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import total_bytes
from crossover_jax.trainer.models.language.target import planning
from crossover_jax.trainer.planning import verdicts
from crossover_jax.trainer.planning.fitting import fit_to_examples, fit_to_sites, fit_to_text
from crossover_jax.trainer.planning.footprint import Footprint
from crossover_jax.trainer.planning.layout import choose_sharding, describe_layout, planned_language_task
from crossover_jax.trainer.planning.programs import AbstractRun, DoesNotFit
from crossover_jax.trainer.settings.effects import warn_of_unread
from crossover_jax.trainer.settings.muon import with_muon_defaults
from crossover_jax.trainer.task import Task


def admit(
    config: ml_collections.ConfigDict, cluster: Cluster, devices: Sequence[jax.Device]
) -> tuple[ml_collections.ConfigDict, Task]:
    """The resolved config with its recipe and sharding, which it prints, and its task. Raises `DoesNotFit`.

    All processes must call this, outside of any `agreement`.
    """
    with processes.busy_with("reading the data"), processes.agreement():
        config = fit_to_text(fit_to_sites(config, cluster), cluster)
    if cluster.pool_bytes is not None:
        _check_before_download(config, cluster, devices)
    with processes.busy_with("reading the data and the model"), processes.agreement():
        config, task = make_fitted_task(config, cluster)
        if cluster.pool_bytes is not None:
            _require_room_for_state(Footprint(config, task, cluster), config, task, cluster)
    processes.say(f"layout: {describe_layout(config, cluster)}")
    return config, task


def make_fitted_task(
    config: ml_collections.ConfigDict, cluster: Cluster, *, with_data: bool = True
) -> tuple[ml_collections.ConfigDict, Task]:
    """The config with the choices that need its task, and that task."""
    with recording_reads() as read_keys:
        task = tasks.make_task(config, with_data=with_data)
    warn_of_unread(config, task, read_keys)
    if with_data:
        config = fit_to_examples(config, len(task.train_data), cluster, read_keys)
    config = with_muon_defaults(config, task, is_island=cluster.is_island, target=cluster.target)
    return choose_sharding(config, task, cluster), task


def check_step(step: jax.stages.Compiled, config: ml_collections.ConfigDict, task: Task, cluster: Cluster) -> None:
    """Say what the run's own step needs. Raises `DoesNotFit`, and warns if there is less than a tenth to spare."""
    if cluster.pool_bytes is None or cluster.target.platform == "tpu":  # whose compiler refuses by itself
        return
    figures = {"step": {"total_bytes_per_chip": total_bytes(step.memory_analysis())}}
    _act_on(verdicts.judge(figures, config, task, cluster), cluster)


def _check_before_download(config: ml_collections.ConfigDict, cluster: Cluster, devices: Sequence[jax.Device]) -> None:
    """An estimate never refuses a run. Where it leaves a doubt, the run is compiled from shapes."""
    with processes.agreement():
        task = planned_language_task(config, cluster)
        if task is None:
            return
        footprint = Footprint(config, task, cluster)
        if footprint.is_roomy(config.inner.fsdp, config.micro_batches):
            return
        if not tasks.kind_of(config).is_user_code:  # a user's task may hold less than the one that stands in for it
            _require_room_for_state(footprint, config, task, cluster)
        processes.say("memory may be short: compiling the run from shapes, before any weight is downloaded")
        with planning(cluster.target), contextlib.redirect_stdout(io.StringIO()):  # the real task says the same
            task = tasks.make_task(config)
        num_steps = steps_of(config, task.train_data)
        run = AbstractRun(config, task, devices, num_steps=num_steps, is_island=cluster.is_island)
    try:
        verdict = verdicts.judge(run.compile_phases(), config, task, cluster)
    except DoesNotFit as error:
        verdict = verdicts.refusal(str(error), config, task, cluster)
    _act_on(verdict, cluster)


def _require_room_for_state(
    footprint: Footprint, config: ml_collections.ConfigDict, task: Task, cluster: Cluster
) -> None:
    try:
        verdicts.require_room_for_state(footprint.held(config.inner.fsdp).total, cluster)
    except DoesNotFit as error:
        raise DoesNotFit(f"this run {verdicts.refusal(str(error), config, task, cluster)}") from None


def _act_on(verdict: verdicts.Verdict, cluster: Cluster) -> None:
    assert cluster.pool_bytes is not None
    if verdict.fits:
        processes.say(f"memory: {verdict.reason}")
    elif verdict.needed_bytes_per_chip is None or verdict.needed_bytes_per_chip > cluster.pool_bytes:
        raise DoesNotFit(f"this run {verdict}")
    else:
        processes.say(f"WARNING: {verdict.reason} If it does, try {'; or '.join(verdict.alternatives)}.")
