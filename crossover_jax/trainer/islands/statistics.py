"""How far BatchNorm's running statistics at one site are from those of all."""

from typing import Any

import numpy as np

from crossover_jax.trainer import processes
from crossover_jax.trainer.models.norm import EPSILON
from crossover_jax.trainer.tasks.batch_norm import find_layers
from crossover_jax.trainer.tasks.variables import by_name

PyTree = Any


def statistics_gap(site_state: PyTree, mean_state: PyTree) -> float:
    """In the layer where it is largest: the Wasserstein distance of the two Gaussians, in standard deviations.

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
