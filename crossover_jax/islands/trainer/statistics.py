"""Measures how far one site's BatchNorm statistics are from those of the averaged model.

A site is a group of islands with the same data. At the end of a run with several sites, each island measures this
distance, also for a user's task. A large distance causes a warning in the run and in its export.
"""

from typing import Any

import numpy as np

from crossover_jax.trainer import processes
from crossover_jax.trainer.models.norm import EPSILON
from crossover_jax.trainer.tasks.batch_norm import find_layers
from crossover_jax.trainer.tasks.variables import by_name

PyTree = Any
LARGE_GAP = 0.2  # standard deviations; the noise of a running mean over batches of eight is below 0.1


def statistics_gap(site_state: PyTree, mean_state: PyTree) -> float:
    """Return the largest distance, over layers, between a site's BatchNorm statistics and the averaged ones.

    It is the Wasserstein distance of the two Gaussians, in standard deviations.

    All processes must call this.

    >>> site, mean = {"mean": np.array([3.0]), "var": np.array([36.0])}, {"mean": np.zeros(1), "var": np.array([4.0])}
    >>> round(statistics_gap(site, mean), 3)
    2.5
    """
    states = [by_name(site_state), by_name(mean_state)]
    gap = 0.0
    for names in find_layers(mean_state).values():
        site, pooled = processes.fetch([{moment: leaves[name] for moment, name in names.items()} for leaves in states])
        shift = site["mean"] - pooled["mean"]
        stretch = np.sqrt(np.abs(site["var"])) - np.sqrt(np.abs(pooled["var"]))
        gap = max(gap, float(np.sqrt(np.mean((shift**2 + stretch**2) / (np.abs(pooled["var"]) + EPSILON)))))
    return gap


def describe_gap(gap: float, advice: str) -> str | None:
    """Return a warning if BatchNorm's statistics differ much between islands."""
    if gap <= LARGE_GAP:
        return None
    return (
        f"BatchNorm's statistics differ between the sites: this one's are {gap:.2g} standard "
        "deviations from their mean. Each site has trained with its own, and the last model has only that mean, so it "
        f"may be much worse than one trained on the pooled data. For a new run, {advice}."
    )
