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
