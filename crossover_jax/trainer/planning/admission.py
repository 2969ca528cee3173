"""Refuses a run that does not fit in memory, if possible before a language model is downloaded.

The checks become more exact as start-up proceeds: `check_before_reading`, `check_before_download`, `check_state_fits`,
and `check_step` on the compiled step. `cluster.pool_bytes` is the memory that JAX may use on one device, or None if
that is unknown, as on CPUs. For islands, host memory is checked too.
"""

import contextlib
import io
from collections.abc import Callable, Sequence

import jax
from etils import epy

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.program import count_steps, place_workers
from crossover_jax.trainer.data import host
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import as_size, total_bytes
from crossover_jax.trainer.models.language.target import planning
from crossover_jax.trainer.planning import verdicts
from crossover_jax.trainer.planning.footprint import Footprint
from crossover_jax.trainer.planning.programs import AbstractRun, DoesNotFit
from crossover_jax.trainer.settings.checks import run_identity
from crossover_jax.trainer.settings.layout import planned_language_task
from crossover_jax.trainer.settings.link import parse_link
from crossover_jax.trainer.task import Task

with epy.lazy_imports():  # a mesh run imports no islands
    from crossover_jax.trainer.islands import program as island_program
    from crossover_jax.trainer.planning import island_sizes


def check_before_reading(config: Plan, cluster: Cluster, devices: Sequence[jax.Device]) -> None:
    """Refuse a wrong link or layout, and processes whose configs differ, before any data are read."""
    with processes.agreement() as fields:
        if not cluster.is_island:
            fields |= run_identity(config)
        if config.link is not None:
            parse_link(config.link)
        place_workers(island_program.single_island_config(config) if cluster.is_island else config, devices)


def check_state_fits(config: Plan, task: Task, cluster: Cluster) -> None:
    """Raise `DoesNotFit` if the devices or an island's host cannot hold the training state."""
    if cluster.pool_bytes is not None or cluster.is_island:
        footprint = Footprint(config, task, cluster)
        _require_room_for_state(footprint, config, task, cluster)
        _warn_of_small_host(footprint, config)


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
    footprint = Footprint(config, task, cluster) if cluster.is_island else None
    if footprint and footprint.island:
        is_offloaded = footprint.island.is_offloaded(size)
        size += footprint.island.device_bytes(footprint.held(config.inner.fsdp).parameters, is_offloaded=is_offloaded)
        with processes.agreement():
            _require_room_on_host(footprint, config, is_offloaded=is_offloaded)
    _enforce_verdict(verdicts.judge({"step": {"total_bytes_per_chip": size}}, config, task, cluster), cluster)


def must_offload(compile_step: Callable[[], jax.stages.Compiled], config: Plan, task: Task, cluster: Cluster) -> bool:
    """Return whether DiLoCo's outer state must move to host memory for the training step to fit.

    The compiled size decides, because a device's memory statistics may under-report the peak.
    """
    island = None if cluster.pool_bytes is None else Footprint(config, task, cluster).island
    return bool(island and island.outer and island.is_offloaded(total_bytes(compile_step().memory_analysis())))


def check_before_download(config: Plan, cluster: Cluster, devices: Sequence[jax.Device]) -> None:
    """Raise `DoesNotFit` for a language model that is too large. Where the estimate leaves a doubt, compile the run."""
    if cluster.pool_bytes is None and not (cluster.is_island and tasks.get_task_kind(config).is_language_model):
        return
    with processes.agreement():
        task = planned_language_task(config, cluster)
        if task is None:
            return
        footprint = Footprint(config, task, cluster)
        if not tasks.get_task_kind(
            config
        ).is_user_code:  # a user's real task may need less memory than this placeholder
            _require_room_for_state(footprint, config, task, cluster)
        if footprint.fits_with_margin(config.inner.fsdp, config.micro_batches):
            return
        processes.say("memory may be short: compiling the run from shapes, before any weight is downloaded")
        with planning(cluster.target), contextlib.redirect_stdout(io.StringIO()):  # avoid printing messages twice
            task = tasks.make_task(config)
        num_steps = count_steps(config, task.train_data)
        run = AbstractRun(config, task, devices, num_steps=num_steps, is_island=cluster.is_island)
        footprint = Footprint(config, task, cluster)
    try:
        phases = run.compile_phases(footprint.island)
    except DoesNotFit as error:
        raise DoesNotFit(f"this run {verdicts.refusal(str(error), config, task, cluster)}") from None
    _enforce_verdict(verdicts.judge(phases, config, task, cluster), cluster)
    if footprint.island:
        with processes.agreement():
            _require_room_on_host(footprint, config, is_offloaded=phases["is_offloaded"])


def _require_room_for_state(footprint: Footprint, config: Plan, task: Task, cluster: Cluster) -> None:
    """Raise `DoesNotFit`, with suggestions, if weights and optimizer state alone exceed device or host memory."""
    held_bytes = footprint.held(config.inner.fsdp).total
    try:
        verdicts.require_room_for_state(held_bytes, cluster)
    except DoesNotFit as error:
        raise DoesNotFit(f"this run {verdicts.refusal(str(error), config, task, cluster)}") from None
    if footprint.island:
        _require_room_on_host(footprint, config, is_offloaded=footprint.island.is_offloaded(held_bytes))


def _require_room_on_host(footprint: Footprint, config: Plan, *, is_offloaded: bool) -> None:
    """Raise `DoesNotFit` if an island's host lacks the memory to start, to save a checkpoint or to finish."""
    needs = _host_phases(footprint, config, is_offloaded=is_offloaded).certain
    phase = max(needs, key=needs.__getitem__)
    limit = host.memory_limit()
    if needs[phase] > limit:
        reason = (
            f"the {phase} needs {as_size(needs[phase])} of this host's memory, which is limited to {as_size(limit)}."
        )
        changes = ["a host or container with more memory: `preflight --island` tells how much"]
        if phase != "end":
            changes.append("more hosts in this island, which share that")
        raise DoesNotFit(f"this run {verdicts.Verdict(False, reason, None, changes)}")


def _warn_of_small_host(footprint: Footprint, config: Plan) -> None:
    """Warn if an island may run out of host memory with full buffers, or when it resumes or rejoins."""
    if footprint.island is None:
        return
    is_offloaded = footprint.island.is_offloaded(footprint.estimate(config.inner.fsdp, config.micro_batches))
    peak_bytes = max(_host_phases(footprint, config, is_offloaded=is_offloaded))
    peak_bytes += footprint.island.host_buffer_bytes(is_first=processes.is_first())
    if peak_bytes > (limit := host.memory_limit()):
        processes.say(
            f"WARNING: this island may need {as_size(peak_bytes)} of its host's memory, which is limited to "
            f"{as_size(limit)}: it may be killed when it saves, resumes or joins again. See `preflight --island`."
        )


def _host_phases(footprint: Footprint, config: Plan, *, is_offloaded: bool) -> "island_sizes.HostPhases":
    """Compute this host's memory use in each phase of an island's run."""
    assert footprint.island is not None
    held_bytes = footprint.held(config.inner.fsdp).total
    return footprint.island.host_phases(held_bytes, is_offloaded=is_offloaded, is_first=processes.is_first())


def _enforce_verdict(verdict: verdicts.Verdict, cluster: Cluster) -> None:
    """Print a verdict on memory, or raise `DoesNotFit` if the run exceeds the devices' pool."""
    assert cluster.pool_bytes is not None
    if verdict.fits:
        processes.say(f"memory: {verdict.reason}")
    elif verdict.needed_bytes_per_chip is None or verdict.needed_bytes_per_chip > cluster.pool_bytes:
        raise DoesNotFit(f"this run {verdict}")
    else:
        processes.say(f"WARNING: {verdict.reason} If it does, try {'; or '.join(verdict.alternatives)}.")
