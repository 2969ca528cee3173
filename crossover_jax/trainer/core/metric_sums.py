"""Accumulates an evaluation's metrics as weighted sums: over one batch, and over several batches or workers."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._jaxpr.axis_names import call_with_unit_axis
from crossover_jax.trainer.task import LossFunction, Variables
from crossover_jax.trainer.tasks.loss import broadcast_to_terms, loss_terms, weighted_sum

PyTree = Any


class MetricSums(NamedTuple):
    """The weighted sums and the extremes of the task's metrics and its "loss", by name."""

    sums: dict[str, Any]  # weighted
    weight: Any
    lowest: dict[str, Any]  # the minimum over single examples or tokens, which is a lower bound for any mean
    highest: dict[str, Any]

    def means(self) -> dict[str, float]:
        """Return the weighted mean of each metric, with the loss last."""
        return {name: float(self.sums[name] / self.weight) for name in sorted(self.sums, key="loss".__eq__)}


def sum_metrics(
    loss: LossFunction, variables: Variables, batch: PyTree, mask: jax.Array, places: jax.Array | None = None
) -> MetricSums:
    """Evaluate one batch, and sum its loss and metrics over the examples that `mask` selects.

    `places` are the examples' indices in the held-out data, and are given only for batches that are not split among
    workers. The loss then runs as on a single device: the batch gets its own random key, and the axis "worker" has size
    1.
    """
    key = jax.random.key(0 if places is None else places[0])
    call = partial(loss_terms, loss, variables, batch, key=key, train=False)
    terms = call() if places is None else call_with_unit_axis(call, "worker")
    weight = broadcast_to_terms(mask, terms.value.shape, "the mask")
    if terms.weight is not None:
        weight = weight * terms.weight.astype(jnp.float32)
    values = {**(terms.metrics or {}), "loss": terms.value}
    return MetricSums(
        sums={name: weighted_sum(x, weight) for name, x in values.items()},
        weight=weight.sum(),
        lowest={name: jnp.where(weight != 0, x.astype(jnp.float32), np.inf).min() for name, x in values.items()},
        highest={name: jnp.where(weight != 0, x.astype(jnp.float32), -np.inf).max() for name, x in values.items()},
    )


@jax.jit
def merge_sums(first: MetricSums, second: MetricSums) -> MetricSums:
    """Merge the metric sums and extremes of two batches."""
    combine = (jnp.add, jnp.add, jnp.minimum, jnp.maximum)
    return MetricSums(*map(jax.tree.map, combine, first, second))


def reduce_sums(parts: MetricSums) -> MetricSums:
    """Merge metric sums and extremes along their leading axis, on the host."""
    combine = (np.sum, np.sum, np.min, np.max)
    with np.errstate(invalid="ignore"):  # a metric may be infinite in both directions
        return MetricSums(*map(jax.tree.map, combine, parts))
