"""Finds BatchNorm's running statistics in the state of a user's task, and computes them anew for a trained model.

A task does not say what momentum its layers have, so that is measured: a training step maps a statistic s to
m·s + (1 − m)·b, where m is the momentum and b is the batch's statistic. State that does not follow this rule is left
unchanged.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from crossover_jax.trainer import models
from crossover_jax.trainer.tasks.variables import by_name

PyTree = Any
Layers = dict[str, dict[str, str]]  # for each layer, the names of the leaves that are its "mean" and its "var"
PROBE = 2.0**20  # the value of s for measuring m; large, so that rounding errors in the batch's term are negligible


def find_layers(state: PyTree) -> Layers:
    """Find pairs of leaves whose names differ only by "mean" and "var" or "variance", as in flax, Keras and PyTorch.

    >>> find_layers({"norm": {"running_mean": np.zeros(2), "running_var": np.ones(2)}, "mean_loss": np.zeros(1)})
    {'norm/running_mean': {'mean': 'norm/running_mean', 'var': 'norm/running_var'}}
    """
    leaves = {name: leaf for name, leaf in by_name(state).items() if leaf.dtype in (np.float32, np.float64)}
    layers = {}
    for name, leaf in leaves.items():
        prefix, mean, suffix = name.rpartition("mean")
        for partner in (f"{prefix}var{suffix}", f"{prefix}variance{suffix}"):
            if mean and partner in leaves and leaves[partner].shape == leaf.shape:
                layers[name] = {"mean": name, "var": partner}
    return layers


def recalibrate(forward: Callable[[PyTree, PyTree], PyTree], state: PyTree, batches: Iterator[PyTree]) -> PyTree | None:
    """Recompute BatchNorm's statistics over `batches`, for any momentum; None if there are no running averages."""
    first_batch = next(batches)
    step = jax.jit(forward)
    old = by_name(state)
    new = by_name(jax.device_get(step(state, first_batch)))
    layers = {  # skip frozen layers, which a step leaves unchanged: later layers depend on their stored statistics
        layer: names
        for layer, names in find_layers(state).items()
        if any(np.any(old[name] != new[name]) for name in names.values())
    }

    def statistics_in(leaves: dict[str, Any]) -> PyTree:
        return jax.tree.map(leaves.get, layers)

    def state_with(statistics: PyTree) -> PyTree:
        replaced = dict(zip(jax.tree.leaves(layers), jax.tree.leaves(statistics), strict=True))
        return jax.tree.structure(state).unflatten((old | replaced).values())

    def step_statistics(statistics: PyTree, batch: PyTree) -> PyTree:
        return statistics_in(by_name(step(state_with(statistics), batch)))

    def step_from(value: float) -> PyTree:
        """Return the statistics after one step from a state in which all of them equal `value`."""
        statistics = jax.tree.map(lambda leaf: np.full_like(leaf, value), statistics_in(old))
        return jax.tree.map(lambda leaf: np.asarray(leaf, np.float64), step_statistics(statistics, first_batch))

    from_zero = step_from(0.0)
    momenta = jax.tree.map(lambda high, low: (high - low) / PROBE, step_from(PROBE), from_zero)
    are_averages = jax.tree.map(_is_running_average, statistics_in(old), statistics_in(new), from_zero, momenta)
    if not layers or not jax.tree.all(are_averages):
        return None
    all_batches = itertools.chain([first_batch], batches)
    return state_with(models.recalibrate(step_statistics, statistics_in(old), all_batches, momenta))


def _is_running_average(old: np.ndarray, new: np.ndarray, from_zero: np.ndarray, momentum: np.ndarray) -> bool:
    """Whether one step changed a statistic from `old` to `new` as an exponential moving average would."""
    is_affine = np.allclose(new, momentum * old + from_zero, rtol=1e-4, atol=1e-5 * np.abs(new).max())
    return bool(is_affine and np.all((momentum >= 0) & (momentum < 1 - 1e-5)))
