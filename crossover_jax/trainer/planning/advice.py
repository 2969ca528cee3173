"""Suggests changes of flags or hardware for a run that does not fit into device memory.

For a language model, each kind of change yields ever stronger variants of the run, and the first variant whose
estimated memory fits is suggested. Other tasks get general advice.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.config import derive, with_settings, with_values
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.section import Setting
from crossover_jax.trainer.hardware.cluster import Cluster, gpu_cluster
from crossover_jax.trainer.hardware.gpus import GPUS, GpuTopology, find_card
from crossover_jax.trainer.hardware.memory import POOL_FRACTION, as_size, is_pool_chosen, pool_fraction
from crossover_jax.trainer.planning.footprint import Footprint, data_devices, rows_per_device, workers_per_device
from crossover_jax.trainer.settings.layout import (
    Layout,
    Measure,
    best_layout,
    fill_default_sizes,
    planned_language_task,
)
from crossover_jax.trainer.task import Task

SHORTEST_SEQUENCE = 512
MOST_DEVICES = 256
GPUS_PER_HOST = 8


class _Variant(NamedTuple):
    change: str  # the flags or hardware to suggest to the user
    config: Plan
    task: Task
    cluster: Cluster


def alternatives(config: Plan, task: Task, cluster: Cluster, needs: dict[str, int] | None = None) -> list[str]:
    """List changes that would each make the run fit into memory, as estimated from shapes.

    Args:
      config: the run's config, with workers and batch sizes already chosen.
      task: the run's task. Its weights need not be loaded.
      cluster: the devices on which the run does not fit.
      needs: the compiled bytes per device of each phase, if there are any.
    """
    suggest = partial(suggest_variants, config, task, cluster, Footprint, best_layout, reopened=["num_workers"])
    return list_changes(config, cluster, needs, suggest)


def list_changes(
    config: Plan, cluster: Cluster, needs: dict[str, int] | None, suggest: Callable[[int], list[str]]
) -> list[str]:
    """List changes for the workers on these devices. For a language model, `suggest(step_bytes)` gives most of them."""
    too_large = [phase for phase, size in (needs or {}).items() if size > cluster.usable_bytes]
    changes = []
    if "evaluation" in too_large and config.eval_batch_size > cluster.num_devices:
        changes.append(f"lower `config.eval_batch_size` from {config.eval_batch_size}")
    if workers_per_device(config, cluster) > 1:
        count = workers_per_device(config, cluster)
        changes.append(f"--num_workers={config.num_workers // count}: a device holds {count} workers")
    if tasks.get_task_kind(config).is_language_model:
        changes += suggest((needs or {}).get("step", 0))
    elif too_large != ["evaluation"] or not changes:
        changes += _suggest_for_any_task(config, cluster)
    if _has_small_pool(cluster):
        changes.append(f"a larger pool may do: XLA_CLIENT_MEM_FRACTION={POOL_FRACTION}, set before JAX starts")
    return changes or ["a smaller model, or devices with more memory"]


def _has_small_pool(cluster: Cluster) -> bool:
    """Whether JAX may use a smaller fraction of GPU memory than the trainer would reserve by itself."""
    card = find_card(cluster.device_kind)
    if card is not None and cluster.pool_bytes is not None:
        return cluster.pool_bytes < 0.95 * POOL_FRACTION * GPUS[card].memory_bytes
    return cluster.target.platform == "gpu" and (not is_pool_chosen() or pool_fraction() < POOL_FRACTION)


def _suggest_for_any_task(config: Plan, cluster: Cluster) -> list[str]:
    """Suggest general ways to save memory: more micro-batches, more sharding or more devices."""
    changes = []
    rows = rows_per_device(config, cluster) // config.micro_batches
    if rows > 1:
        changes.append(
            f"raise `config.micro_batches` from {config.micro_batches}: a device has {rows} examples at once"
        )
    if config.inner.fsdp < data_devices(config, cluster):
        changes.append(f"--config.inner.fsdp={data_devices(config, cluster)}")
    return [*changes, "more devices for each worker, or larger ones"]


def suggest_variants(
    config: Plan,
    task: Task,
    cluster: Cluster,
    measure: Measure,
    find_layout: Callable[[Plan, Task, Cluster], Layout],
    step_bytes: int,
    *,
    reopened: Iterable[str] = (),
) -> list[str]:
    """Suggest changes with which a language model's estimated memory fits, preferring another layout.

    `measure` estimates the run as it is, and `find_layout` each variant. Besides sharding and batch sizes, it may
    choose the `reopened` sizes anew.
    """
    # Where the compiler has shown the estimate to be too low, scale up the variants' estimates by the same factor.
    estimate = measure(config, task, cluster).estimate(config.inner.fsdp, config.micro_batches)
    correction = max(1.0, step_bytes / estimate)

    def first_that_fits(variants: Iterable[_Variant]) -> list[str]:
        for variant in variants:
            layout = find_layout(variant.config, variant.task, variant.cluster)
            size = correction * layout.estimated_bytes
            change = variant.change or _flags_between(config, layout.config)
            if change and size <= variant.cluster.usable_bytes:
                return [f"{change} (about {as_size(size)})"]
        return []

    base = _Variant("", _reopen_layout(config, reopened), task, cluster)
    if other_layout := first_that_fits([base]):
        return other_layout
    kinds = (_smaller_states, _shorter_sequences, _larger_cards, _more_devices)
    return [change for kind in kinds for change in first_that_fits(kind(base))]


def _reopen_layout(config: Plan, sizes: Iterable[str]) -> Plan:
    """Return a copy of the config in which the trainer may choose sharding, batch sizes and these `sizes` again."""
    layout = {"inner.fsdp": 1, "batch_size": config.batch_size, "micro_batches": None}
    layout |= dict.fromkeys(sizes)
    return with_settings(config, {key: Setting(value, "preset", is_open=True) for key, value in layout.items()})


def _flags_between(config: Plan, other: Plan) -> str:
    """Format the command-line flags that change the layout of `config` to that of `other`."""
    keys = ("num_workers", "inner.fsdp", "batch_size", "micro_batches")
    return " ".join(f"{format_flag(key)}={other[key]}" for key in keys if other[key] != config[key])


def _smaller_states(base: _Variant) -> Iterator[_Variant]:
    """Yield variants of the run that successively add the savings that its kind of task offers."""
    config = base.config
    flags: dict[str, str] = {}
    for key, value in tasks.get_task_kind(config).savings(config):
        if config.get(key, True if key.endswith("remat") else None) == value:
            continue
        config = derive(config, {key: value})
        flags[key] = f"{format_flag(key)}={value}"
        try:
            task = planned_language_task(fill_default_sizes(config, base.cluster), base.cluster)
        except ValueError:  # such as adapters for a model without pretrained weights
            return
        assert task is not None
        yield base._replace(change=" ".join(flags.values()), config=config, task=task)


def _shorter_sequences(base: _Variant) -> Iterator[_Variant]:
    """Yield variants of the run with the sequence length halved each time."""
    sequence = base.config.dataset.sequence // 2
    while sequence >= SHORTEST_SEQUENCE:
        config = with_values(base.config, {"dataset.sequence": sequence})
        yield base._replace(change=f"--config.dataset.sequence={sequence}", config=config)
        sequence //= 2


def _larger_cards(base: _Variant) -> Iterator[_Variant]:
    """Yield variants of the run on GPUs with more memory, smallest first."""
    cluster = base.cluster
    if cluster.target.platform != "gpu":
        return
    for card in sorted(GPUS, key=lambda card: GPUS[card].memory_gib):
        topology = GpuTopology(card, cluster.num_hosts, cluster.devices_per_host)
        larger = gpu_cluster(topology)
        if larger.usable_bytes > cluster.usable_bytes:
            yield base._replace(change=f"larger GPUs, {topology}", cluster=larger)


def _more_devices(base: _Variant) -> Iterator[_Variant]:
    """Yield variants of the run with the number of devices doubled each time."""
    cluster = base.cluster
    card = find_card(cluster.device_kind)
    config = base.config
    # The fewest workers need the least memory per device, so skip the search over other counts.
    if config.num_workers is None and config.link is None:
        config = with_values(config, {"num_workers": cluster.num_slices})
    while cluster.num_devices < MOST_DEVICES:
        if cluster.target.platform != "tpu" and cluster.devices_per_host < GPUS_PER_HOST:
            cluster = cluster._replace(devices_per_host=2 ** cluster.devices_per_host.bit_length())
        else:
            cluster = cluster._replace(num_hosts=2 * cluster.num_hosts)
        change = f"{cluster.num_devices} such devices"
        if card is not None:
            change = f"more GPUs, {GpuTopology(card, cluster.num_hosts, cluster.devices_per_host)}"
        yield base._replace(change=change, config=config, cluster=cluster)
