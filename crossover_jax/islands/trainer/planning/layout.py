"""Chooses an island's batch sizes, sharding and activation checkpointing from its devices."""

from crossover_jax.islands.trainer.exchange import BETWEEN_ISLANDS
from crossover_jax.islands.trainer.planning.footprint import IslandFootprint
from crossover_jax.islands.trainer.program import single_island_config
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import derive, is_open, with_choices_of, with_values
from crossover_jax.trainer.configs.keys import REMAT, Plan
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning import footprint
from crossover_jax.trainer.settings import layout, search
from crossover_jax.trainer.settings.checks import check_settings
from crossover_jax.trainer.settings.layout import Layout
from crossover_jax.trainer.settings.sizes import fill_sizes
from crossover_jax.trainer.task import Task


def fill_island_sizes(config: Plan, *, num_devices: int) -> Plan:
    """Choose the unset sizes of an island, assuming two equal islands unless the config has their number."""
    num_islands = config.num_workers or 2
    result = fill_sizes(config, num_hosts=num_islands, devices_per_host=num_devices)
    if not is_open(config, "eval_batch_size"):
        return result
    alone = fill_sizes(config, num_hosts=1, devices_per_host=num_devices)
    return with_values(result, {"eval_batch_size": alone.eval_batch_size})


def data_devices(config: Plan, cluster: Cluster) -> int:
    """Count the island's data-parallel devices."""
    return footprint.data_devices(derive(config, {"num_workers": 1}), cluster)


def with_exchange(config: Plan, cluster: Cluster) -> Plan:
    """Return a plan with the exchange as islands run it, and the optimizer that suits it."""
    return search.with_exchange(config, BETWEEN_ISLANDS if config.algorithm == "diloco" else {}, cluster)


def sketch(config: Plan, cluster: Cluster) -> Plan:
    """Return a trial in which no size is left open, without any estimate of memory."""
    return fill_island_sizes(with_exchange(config, cluster), num_devices=cluster.num_devices)


def choose_islands(config: Plan, cluster: Cluster) -> Plan:
    """Choose the number of islands, unless the config has one."""
    if config.num_workers is not None:
        return config
    return with_choices_of(config, fill_island_sizes(config, num_devices=cluster.num_devices), ["num_workers"])


def plan_language_task(config: Plan, cluster: Cluster) -> Task | None:
    """Return the language model by whose shapes the layout is chosen, or None if that or the memory is unknown."""
    if cluster.pool_bytes is None:
        return None
    with processes.agreement():
        trial = sketch(config, cluster)
        check_settings(trial)
        return layout.planned_language_task(trial, cluster)


def choose_layout(config: Plan, cluster: Cluster, planned: Task | None, task: Task | None = None) -> Plan:
    """Complete the exchange, and choose the batch sizes and the sharding where they are open.

    Where memory is known, the `planned` language model gets its `best_layout`, and any other `task` only its sharding.
    """
    config = with_exchange(config, cluster)
    sized = fill_island_sizes(config, num_devices=cluster.num_devices)
    may_shard = is_open(config, "inner.fsdp")
    if planned is not None and (may_shard or None in (config.micro_batches, config.eval_batch_size)):
        return best_layout(config, planned, cluster).config
    if task is not None and may_shard and cluster.pool_bytes is not None and data_devices(sized, cluster) > 1:
        return best_layout(sized, task, cluster).config
    return sized


def best_layout(config: Plan, task: Task, cluster: Cluster) -> Layout:
    """Return the fastest sharding and micro-batches that are estimated to fit, or else the smallest.

    An island offloads its outer state only if no layout has room for it.
    """
    sized = fill_island_sizes(config, num_devices=cluster.num_devices)
    memory = IslandFootprint(sized, task, cluster)
    offloading, tried = [], []
    for alone, size in layout.list_layouts(config, single_island_config(sized), memory, cluster):
        tried.append(Layout(with_choices_of(sized, alone, ["inner.fsdp", "micro_batches", "eval_batch_size"]), size))
        if memory.fits_without_offloading(alone.inner.fsdp, alone.micro_batches):
            return tried[-1]
        if memory.fits_with_margin(alone.inner.fsdp, alone.micro_batches):
            offloading.append(tried[-1])
    return offloading[0] if offloading else min(tried, key=lambda each: each.estimated_bytes)


def choose_remat(config: Plan, cluster: Cluster) -> Plan:
    """Turn off a language model's activation checkpointing if that leaves room for the outer state on the devices."""
    if layout.is_remat_decided(config):
        return layout.recompute_if_short(config, cluster, IslandFootprint)
    if cluster.target.platform == "cpu" or not cluster.pool_bytes:
        return config
    trial = with_values(config, {REMAT: False})
    task = layout.planned_language_task(trial, cluster)
    assert task is not None
    rows = footprint.rows_per_device(single_island_config(config), cluster)
    return layout.keep_activations_if(IslandFootprint(trial, task, cluster).fits_without_offloading, config, rows)
