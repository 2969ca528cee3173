"""Searches for a run's exchange, optimizer variant and layout: the first of the candidates that fits.

Each candidate is tried on a plan of its own, so a failed one leaves nothing behind. `first_that_fits` and
`choose_workers` must be called by all processes, outside of any `processes.agreement` block.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import with_choices_of, with_values
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.settings import gossip, layout
from crossover_jax.trainer.settings.checks import check_settings
from crossover_jax.trainer.settings.devices import with_preset_sizes
from crossover_jax.trainer.settings.optimizer import with_optimizer
from crossover_jax.trainer.task import Task

Candidate = Mapping[str, Any]  # the keys of an exchange; none for the one that the plan has


class Choice(NamedTuple):
    config: Plan
    place: int  # of its candidate
    obstacle: str | None  # why the candidate before it does not fit


def first_that_fits(
    config: Plan, candidates: Sequence[Candidate], cluster: Cluster, planned: Task | None, task: Task | None = None
) -> Choice:
    """Complete a plan by the first candidate that has no obstacle, or else by the last.

    `planned` is the run's language model without weights, if it has one. `task` is the run's own, once that is made.
    """
    obstacle = None
    for place, candidate in enumerate(candidates):
        with processes.agreement():
            trial = layout.choose_layout(with_exchange(config, candidate, cluster), cluster, planned, task)
        if place == len(candidates) - 1 or not (reason := gossip.find_obstacle(trial, task or planned, cluster)):
            return Choice(trial, place, obstacle)
        obstacle = reason
    raise AssertionError("there is no candidate")


def with_exchange(config: Plan, candidate: Candidate, cluster: Cluster) -> Plan:
    """Return a plan with the candidate's exchange, and the optimizer that suits it."""
    config = gossip.fill_exchange(with_values(config, candidate), cluster)
    return with_optimizer(config, config.num_workers or 2, cluster.target)


def with_leanest_exchange(config: Plan, cluster: Cluster) -> Plan:
    """Return a trial with the candidate that needs the least memory, which is the last."""
    return with_exchange(config, gossip.list_candidates(config, cluster)[-1], cluster)


def sketch(config: Plan, cluster: Cluster) -> Plan:
    """Return a trial in which no size is left open, without any estimate of memory."""
    return layout.fill_default_sizes(with_leanest_exchange(config, cluster), cluster)


def plan_language_task(config: Plan, cluster: Cluster) -> Task | None:
    """Return the language model by whose shapes the layout is chosen, or None if that or the memory is unknown."""
    if cluster.pool_bytes is None:
        return None
    with processes.agreement():
        trial = sketch(config, cluster)
        check_settings(trial)
        return layout.planned_language_task(trial, cluster)


def choose_workers(config: Plan, cluster: Cluster) -> Plan:
    """Choose the number of workers: a preset's, rounded to the devices, or the most that have room for the model."""
    config = with_preset_sizes(config, cluster.num_devices)
    if config.num_workers is not None:
        return config
    trial = layout.fill_default_sizes(config, cluster)
    if trial.num_workers > 1 and (planned := plan_language_task(config, cluster)):
        with processes.agreement():
            trial = layout.best_layout(with_leanest_exchange(config, cluster), planned, cluster).config
    return with_choices_of(config, trial, ["num_workers"])
