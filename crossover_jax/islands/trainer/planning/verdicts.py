"""Decides whether an island fits its devices, and suggests changes if it does not."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from crossover_jax.islands.trainer.planning.footprint import IslandFootprint
from crossover_jax.islands.trainer.planning.layout import best_layout
from crossover_jax.islands.trainer.program import single_island_config
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning import advice
from crossover_jax.trainer.planning.verdicts import PHASES, Verdict, judge_needs
from crossover_jax.trainer.task import Task

ISLAND_PHASES = ("synchronization", "save", "end")


def judge(figures: Mapping[str, Any], config: Plan, task: Task, cluster: Cluster) -> Verdict:
    """Decide whether the largest compiled phase of an island, with its buffers, fits into device memory."""
    needs = {phase: figures[phase]["total_bytes_per_chip"] for phase in (*PHASES, *ISLAND_PHASES) if phase in figures}
    return judge_needs(needs, cluster, partial(alternatives, config, task, cluster))


def refusal(reason: str, config: Plan, task: Task, cluster: Cluster) -> Verdict:
    """Build the verdict "does not fit", with suggestions, for an island that could not be compiled."""
    return Verdict(False, reason, None, alternatives(config, task, cluster))


def alternatives(config: Plan, task: Task, cluster: Cluster, needs: dict[str, int] | None = None) -> list[str]:
    """List changes that would each make the island fit. The number of islands stays."""
    suggest = partial(advice.suggest_variants, config, task, cluster, IslandFootprint, best_layout)
    return advice.list_changes(single_island_config(config), cluster, needs, suggest)
