"""Chooses a run's layout from device memory: its workers, FSDP sharding, batch sizes and micro-batches.

`best_layout` tries layouts from the fastest to the most frugal, against the memory estimate of `Footprint`.
`cluster.pool_bytes` is the memory that JAX may use on one device, or None if that is unknown, as on CPUs. A row is one
example or packed sequence.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import is_fixed, is_open, setting, with_values
from crossover_jax.trainer.configs.keys import REMAT, Plan
from crossover_jax.trainer.configs.section import Setting
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import planning
from crossover_jax.trainer.planning.footprint import (
    Footprint,
    data_devices,
    is_simulated,
    rows_per_device,
    workers_per_device,
)
from crossover_jax.trainer.settings.sizes import TOKENS_AT_A_TIME, fill_sizes, rows_at_a_time
from crossover_jax.trainer.task import Task

KEYS = ("num_workers", "inner.fsdp", "inner.tensor", "batch_size", "micro_batches", "eval_batch_size")
TOKENS_PER_DEVICE = 4096  # per micro-batch; with fewer, compute cannot hide FSDP's all-gathers
MOST_TOKENS_AT_A_TIME = 8192  # on one device; matmuls of this size keep any accelerator busy

Measure = Callable[[Plan, Task, Cluster], Footprint]


class Layout(NamedTuple):
    config: Plan
    estimated_bytes: float  # per device


def choose_layout(config: Plan, cluster: Cluster, planned: Task | None, task: Task | None = None) -> Plan:
    """Choose the batch sizes and the sharding where they are open.

    Where memory is known, the `planned` language model gets its `best_layout`, and any other `task` only its sharding.
    """
    sized = fill_default_sizes(config, cluster)
    may_shard = is_open(config, "inner.fsdp")
    if planned is not None and (may_shard or None in (config.micro_batches, config.eval_batch_size)):
        return best_layout(config, planned, cluster).config
    if task is not None and may_shard and cluster.pool_bytes is not None and data_devices(sized, cluster) > 1:
        return best_layout(sized, task, cluster).config
    return sized


def choose_remat(config: Plan, cluster: Cluster) -> Plan:
    """Turn off a language model's activation checkpointing if memory allows, with more micro-batches if it needs them.

    Workers and sharding stay.
    """
    if is_remat_decided(config):
        return recompute_if_short(config, cluster)
    if cluster.target.platform == "cpu" or not cluster.pool_bytes:
        return config
    # Workers that share a device use its spare memory to compute several gradients at once.
    if workers_per_device(config, cluster) > 1:
        return with_values(config, {REMAT: True})
    footprint = estimate_language_model(with_values(config, {REMAT: False}), cluster)
    return keep_activations_if(footprint.fits_with_margin, config, rows_per_device(config, cluster))


def is_remat_decided(config: Plan) -> bool:
    """Return whether the user, a preset or the resumed run has turned activation checkpointing on or off."""
    return is_fixed(config, REMAT) or "remat" in config.model.options


def keep_activations_if(fits: Callable[[int, int], bool], config: Plan, rows: int) -> Plan:
    """Turn activation checkpointing off if `fits(fsdp, micro_batches)` holds for a split of a device's `rows`."""
    counts = [config.micro_batches]
    if setting(config, "micro_batches").origin == "chosen":
        max_micro_batches = rows * config.dataset.sequence // TOKENS_PER_DEVICE
        counts += [count for count in _divisors(rows) if config.micro_batches < count <= max_micro_batches]
    for count in counts:
        if fits(config.inner.fsdp, count):
            processes.say(f"recipe: {REMAT}=False, which is faster, since the activations fit in memory")
            return with_values(config, {REMAT: False, "micro_batches": count})
    return with_values(config, {REMAT: True})


def recompute_if_short(config: Plan, cluster: Cluster, measure: Measure = Footprint) -> Plan:
    """Turn activation checkpointing on in a resumed run whose activations no longer fit, as on smaller cards."""
    was_chosen = setting(config, REMAT) == Setting(False, "stored") and REMAT not in config.request
    if not was_chosen or cluster.pool_bytes is None or not tasks.get_task_kind(config).is_language_model:
        return config
    # The run has fitted with this layout, so it needs no safety margin.
    needed = estimate_language_model(config, cluster, measure).estimate(config.inner.fsdp, config.micro_batches)
    return with_values(config, {REMAT: needed > cluster.usable_bytes})


def estimate_language_model(config: Plan, cluster: Cluster, measure: Measure = Footprint) -> Footprint:
    """Return the footprint of the config's language model, from its shapes."""
    task = planned_language_task(config, cluster)
    assert task is not None
    return measure(config, task, cluster)


def planned_language_task(config: Plan, cluster: Cluster) -> Task | None:
    """Return the task of the config's language model without weights and data, or None for other models.

    It also stands in for a user's task around that model, whose function may be slow to call.
    """
    with planning(cluster.target):
        return tasks.get_task_kind(config).planned(config)


def best_layout(config: Plan, task: Task, cluster: Cluster) -> Layout:
    """Return the fastest workers, sharding and micro-batches that are estimated to fit, or else the smallest.

    To save memory, it first adds micro-batches, then shards the model inside a worker, and finally merges hosts into
    larger workers.
    """
    smallest = None
    for candidate in _worker_choices(config, cluster):
        footprint = Footprint(candidate, task, cluster)
        for layout in list_layouts(config, candidate, footprint, cluster):
            if footprint.fits_with_margin(layout.config.inner.fsdp, layout.config.micro_batches):
                return layout
            if smallest is None or layout.estimated_bytes < smallest.estimated_bytes:
                smallest = layout
        # A worker of several hosts sends its weights over the network in every pass, so a tight fit is better.
        if smallest is not None and smallest.estimated_bytes <= cluster.usable_bytes:
            break
    assert smallest is not None
    return smallest


def list_layouts(given: Plan, sized: Plan, footprint: Footprint, cluster: Cluster) -> Iterator[Layout]:
    """Yield the shardings and micro-batches that `given` leaves open for the workers of `sized`, the fastest first."""
    usual_micro_batches = fill_default_sizes(with_values(sized, {"micro_batches": None}), cluster).micro_batches
    for fsdp in _fsdp_choices(sized, footprint, cluster):
        for micro_batches in _micro_batch_choices(given, sized, cluster):
            chosen = with_values(sized, {"inner.fsdp": fsdp, "micro_batches": micro_batches})
            if given.eval_batch_size is None and micro_batches > usual_micro_batches:
                rows = max(1, rows_per_device(chosen, cluster) // micro_batches)
                eval_batch_size = chosen.eval_batch_size // rows_at_a_time(chosen) * rows
                chosen = with_values(chosen, {"eval_batch_size": eval_batch_size})
            yield Layout(chosen, footprint.estimate(fsdp, micro_batches))


def describe_sizes(config: Plan) -> str:
    """Describe a run's workers, sharding and batch sizes in one line."""
    share = "the one worker takes" if config.num_workers == 1 else f"{config.num_workers} workers share"
    text = f"{share} each step's batch_size={config.batch_size}"
    if config.micro_batches > 1:
        text += f", split into micro_batches={config.micro_batches}"
    text += f", and evaluations take eval_batch_size={config.eval_batch_size}"
    for key, verb in (("inner.fsdp", "shards its parameters"), ("inner.tensor", "splits its layers")):
        if config[key] > 1:
            text += f"; a worker {verb} over {key}={config[key]} devices"
    return text


def describe_layout(config: Plan, cluster: Cluster) -> str:
    """Describe a run's sizes, and how its workers lie on hosts and devices, in one line."""
    text = describe_sizes(config)
    if config.num_workers < cluster.num_hosts:
        text += f"; a worker spans {cluster.num_hosts // config.num_workers} hosts, which need a fast network"
    if cluster.num_devices > 1 and (count := workers_per_device(config, cluster)) > 1 and config.simulate != "yes":
        text += f"; {count} workers on each device"
    return text


def fill_default_sizes(config: Plan, cluster: Cluster) -> Plan:
    """Choose workers and batch sizes from the number of devices alone, ignoring their memory."""
    if config.num_workers is None and _has_slices_as_workers(config, cluster):
        config = with_values(config, {"num_workers": cluster.num_slices})
    return fill_sizes(config, num_hosts=cluster.num_hosts, devices_per_host=cluster.devices_per_host)


def _has_slices_as_workers(config: Plan, cluster: Cluster) -> bool:
    """Return whether each TPU slice, whose hosts share a fast interconnect, should be one worker.

    The exception is --link on a single slice: the flag must then describe the links between hosts, so hosts are
    workers.
    """
    return cluster.target.platform == "tpu" and (config.link is None or cluster.num_slices > 1)


def _worker_choices(config: Plan, cluster: Cluster) -> Iterator[Plan]:
    """Yield configs with ever fewer, larger workers. A worker never spans TPU slices or the links of --link."""
    is_settled = config.num_workers is not None or _has_slices_as_workers(config, cluster)
    if is_settled or config.link is not None or is_simulated(config, cluster):
        yield fill_default_sizes(config, cluster)
        return
    inner = config.inner.fsdp * config.inner.tensor
    spans = _divisors(cluster.num_hosts)
    spans = [hosts for hosts in spans if hosts * cluster.devices_per_host % inner == 0] or [1]
    for hosts in spans if is_open(config, "inner.fsdp") else spans[:1]:
        yield fill_default_sizes(with_values(config, {"num_workers": cluster.num_hosts // hosts}), cluster)


def _fsdp_choices(config: Plan, footprint: Footprint, cluster: Cluster) -> Iterator[int]:
    """Yield the FSDP sizes to try: the config's, and then the one that saves the most memory.

    Sizes in between communicate about as much, and save less.
    """
    yield config.inner.fsdp
    if is_open(config, "inner.fsdp"):
        unsharded_bytes = footprint.held(1).total
        held_bytes = {}
        for fsdp in reversed(_divisors(data_devices(config, cluster))):
            if held_bytes and unsharded_bytes / fsdp > min(held_bytes.values()):  # no fewer shards can do better
                break
            with contextlib.suppress(ValueError):  # it does not divide a size that the task's own specs shard
                held_bytes[fsdp] = footprint.held(fsdp).total
        yield min(sorted(held_bytes), key=held_bytes.__getitem__)


def _micro_batch_choices(given: Plan, candidate: Plan, cluster: Cluster) -> list[int]:
    """Return the numbers of micro-batches to try, the smallest first."""
    if given.micro_batches is not None:
        return [given.micro_batches]
    # A user's loss may need far more memory per token than the built-in one.
    most_tokens = TOKENS_AT_A_TIME if tasks.get_task_kind(given).is_user_code else MOST_TOKENS_AT_A_TIME
    most_rows = max(1, most_tokens // given.dataset.sequence)
    rows = rows_per_device(candidate, cluster)
    return [parts for parts in _divisors(rows) if rows // parts <= most_rows]


def _divisors(number: int) -> list[int]:
    return [divisor for divisor in range(1, number + 1) if number % divisor == 0]
