"""Refuses an island that does not fit its devices or its hosts, if possible before a language model is downloaded.

The checks become more exact as start-up proceeds: `check_before_download`, `check_state_fits`, and `check_step`.
"""

from collections.abc import Callable, Sequence

import jax

from crossover_jax.islands.trainer.planning import verdicts
from crossover_jax.islands.trainer.planning.footprint import IslandFootprint
from crossover_jax.islands.trainer.planning.programs import AbstractIsland
from crossover_jax.islands.trainer.planning.sizes import HostPhases
from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.data import host
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import as_size, total_bytes
from crossover_jax.trainer.planning.admission import advising, enforce_verdict, make_task_to_compile
from crossover_jax.trainer.planning.programs import DoesNotFit
from crossover_jax.trainer.planning.verdicts import Verdict, require_room_for_state
from crossover_jax.trainer.settings.layout import planned_language_task
from crossover_jax.trainer.task import Task


def check_before_download(config: Plan, cluster: Cluster, devices: Sequence[jax.Device]) -> None:
    """Raise `DoesNotFit` for a language model that is too large. Where the estimate leaves a doubt, compile it."""
    if cluster.pool_bytes is None and not tasks.get_task_kind(config).is_language_model:
        return
    with processes.agreement():
        task = planned_language_task(config, cluster)
        if task is None:
            return
        footprint = IslandFootprint(config, task, cluster)
        if not tasks.get_task_kind(config).is_user_code:  # a user's real task may need less than this placeholder
            _require_room_for_state(footprint, config, task, cluster)
        if footprint.fits_with_margin(config.inner.fsdp, config.micro_batches):
            return
        task = make_task_to_compile(config, cluster)
        run = AbstractIsland(config, task, devices, num_steps=count_steps(config, task.train_data))
        footprint = IslandFootprint(config, task, cluster)
    with advising(config, task, cluster):
        phases = run.compile_island(footprint.island)
    enforce_verdict(verdicts.judge(phases, config, task, cluster), cluster)
    with processes.agreement():
        _require_room_on_host(footprint, config, is_offloaded=phases["is_offloaded"])


def check_state_fits(config: Plan, task: Task, cluster: Cluster) -> None:
    """Raise `DoesNotFit` if the devices or the host cannot hold the training state."""
    footprint = IslandFootprint(config, task, cluster)
    _require_room_for_state(footprint, config, task, cluster)
    _warn_of_small_host(footprint, config)


def check_step(step: jax.stages.Compiled, config: Plan, task: Task, cluster: Cluster) -> None:
    """Print the memory of the compiled step and the exchange, and raise `DoesNotFit` if it exceeds a device's.

    All processes must call this, outside of any `agreement`.
    """
    if cluster.pool_bytes is None or cluster.target.platform == "tpu":  # the TPU compiler checks memory itself
        return
    size = total_bytes(step.memory_analysis())
    footprint = IslandFootprint(config, task, cluster)
    is_offloaded = footprint.island.is_offloaded(size)
    size += footprint.island.device_bytes(footprint.held(config.inner.fsdp).parameters, is_offloaded=is_offloaded)
    with processes.agreement():
        _require_room_on_host(footprint, config, is_offloaded=is_offloaded)
    enforce_verdict(verdicts.judge({"step": {"total_bytes_per_chip": size}}, config, task, cluster), cluster)


def must_offload(compile_step: Callable[[], jax.stages.Compiled], config: Plan, task: Task, cluster: Cluster) -> bool:
    """Return whether DiLoCo's outer state must move to host memory for the training step to fit.

    The compiled size decides, because a device's memory statistics may under-report the peak.
    """
    island = None if cluster.pool_bytes is None else IslandFootprint(config, task, cluster).island
    return bool(island and island.outer and island.is_offloaded(total_bytes(compile_step().memory_analysis())))


def _require_room_for_state(footprint: IslandFootprint, config: Plan, task: Task, cluster: Cluster) -> None:
    """Raise `DoesNotFit`, with suggestions, if weights and optimizer state alone exceed device or host memory."""
    held_bytes = footprint.held(config.inner.fsdp).total
    with advising(config, task, cluster):
        require_room_for_state(held_bytes, cluster)
    _require_room_on_host(footprint, config, is_offloaded=footprint.island.is_offloaded(held_bytes))


def _require_room_on_host(footprint: IslandFootprint, config: Plan, *, is_offloaded: bool) -> None:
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
        raise DoesNotFit(f"this run {Verdict(False, reason, None, changes)}")


def _warn_of_small_host(footprint: IslandFootprint, config: Plan) -> None:
    """Warn if an island may run out of host memory with full buffers, or when it resumes or rejoins."""
    is_offloaded = footprint.island.is_offloaded(footprint.estimate(config.inner.fsdp, config.micro_batches))
    peak_bytes = max(_host_phases(footprint, config, is_offloaded=is_offloaded))
    peak_bytes += footprint.island.host_buffer_bytes(is_first=processes.is_first())
    if peak_bytes > (limit := host.memory_limit()):
        processes.say(
            f"WARNING: this island may need {as_size(peak_bytes)} of its host's memory, which is limited to "
            f"{as_size(limit)}: it may be killed when it saves, resumes or joins again. See `preflight --island`."
        )


def _host_phases(footprint: IslandFootprint, config: Plan, *, is_offloaded: bool) -> HostPhases:
    """Compute this host's memory use in each phase of an island's run."""
    held_bytes = footprint.held(config.inner.fsdp).total
    return footprint.island.host_phases(held_bytes, is_offloaded=is_offloaded, is_first=processes.is_first())
