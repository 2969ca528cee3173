"""Measures, inside the default gossip, how much of Adam's second moment would be left in the workers' mean gradient.

It has the formulas of `sketches.read_mean` and `shared_moment.py`. But it sends nothing itself, and computes the small
numbers of all leaves together.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax._base.leaves import OwnGradient, PyTree, is_none, widened
from crossover_jax.algorithms.shared_moment import MAX_FEW_WORKERS, Factors, factor_moment, sum_moment
from crossover_jax.algorithms.sketches import DAMPING, PRODUCT_DECAY
from crossover_jax.algorithms.statistics import (
    CLOCK_PERIOD,
    PostedStatistics,
    from_rows,
    from_vector,
    project_all,
    read_clock,
    to_rows,
    to_vector,
)
from crossover_jax.backends.gpus import pin_layouts
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import NUM_PROJECTIONS, count_adam_statistics
from crossover_jax.exchange.shards import replicate, with_auto_axes

STEPS_PER_SEED = 4  # one projection's error would stay in the estimate, but the echo needs the same one twice


class SharedAdamState(NamedTuple):
    """The state of `scale_by_gossip_adam` inside the default gossip. Zeros are a valid start beside any moments."""

    count: jax.Array  # shape=(), dtype=int32
    mu: PyTree
    nu: PyTree
    noise: jax.Array  # shape=(leaves,): the share 1 − r of each leaf's second moment that is not common to all workers
    own: OwnGradient  # this worker's `_Own`, as one vector
    statistics: PostedStatistics  # the workers' mean `_Message`


class _Message(NamedTuple):
    """What a worker tells the others. Rows are leaves."""

    clock: jax.Array  # for `read_clock`
    projections: jax.Array  # p, of the gradient
    products: jax.Array  # |p|², and p · d with the earlier step's d = p − ⟨p⟩
    sums: list[list[jax.Array]]  # of the second moment: first along the rows of all leaves, then along their columns


class _Own(NamedTuple):
    """What a worker keeps of the step in which it made a message."""

    message: _Message
    scalars: jax.Array  # for each leaf: its gradient's share of the second moment, the moment's sum, and the echo


def share_adam_state(count: jax.Array, mu: PyTree, nu: PyTree) -> SharedAdamState:
    """Start from these moments, and count all of the second one as signal."""
    shapes = [jnp.shape(x) for x in jax.tree.leaves(nu)]
    size, num_leaves = count_adam_statistics(shapes), len(jax.tree.leaves(nu, is_leaf=is_none))
    noise, own = jnp.zeros(max(1, num_leaves), jnp.float32), jnp.zeros(size + 3 * len(shapes), jnp.float32)
    return SharedAdamState(count, mu, nu, noise, OwnGradient(own), PostedStatistics.zeros(size))


def measure_moments(
    grads: list[Any], moments: list[Any], state: SharedAdamState, b2: Any, count: jax.Array, num_workers: int
) -> tuple[list[Any], SharedAdamState]:
    """Return each leaf's r and the `Factors` of its mean moment, and the state with this step's statistics.

    `moments` are the second moments before this step. A leaf without a gradient is None.
    """
    stacks = Stacks(grads)
    if num_workers == 1 or not stacks.groups:
        return [(jnp.ones((), jnp.float32), None)] * len(grads), state
    order, stacked = np.concatenate(stacks.groups), stacks.stack(grads)
    clock = read_clock(state.statistics)
    projections = project_all(grads, NUM_PROJECTIONS, clock // STEPS_PER_SEED)
    p, square = projections[:, :-1], projections[:, -1]

    def sum_new_moment(moment: jax.Array, grad: jax.Array) -> list[jax.Array]:
        """Sum both terms apart, or the new moment would stay in memory until the update proves finite."""
        square = jnp.abs(grad.astype(widened(grad.dtype))) ** 2
        return [
            b2 * x + (1 - b2) * y for x, y in zip(*replicate([sum_moment(moment), sum_moment(square)]), strict=True)
        ]

    sums = with_auto_axes(partial(stacks.map, sum_new_moment), pin_layouts(stacks.stack(moments)), stacked)
    total = to_rows(stacks, stacks.map(lambda each: each[0].sum(), sums))[:, 0]

    like = _Message(
        (clock + 1) % CLOCK_PERIOD,
        p,
        jnp.zeros((len(p), 2)),
        [[each[k] for each in sums if len(each) > k] for k in range(2)],
    )
    mean, n = from_vector(state.statistics.mean, like), state.statistics.num_averaged
    own = from_vector(state.own.tree, _Own(like, jnp.zeros((len(p), 3))))
    weight, own_total, echo = own.scalars.T

    mean_square = jnp.maximum(mean.products[:, 0], 1e-30)
    common = (n * (mean.projections**2).sum(1) / mean_square - 1) / jnp.maximum(n - 1, 1)
    has_echo = clock % STEPS_PER_SEED != 1  # the last two steps had the same projection
    echo += has_echo * (1 - PRODUCT_DECAY) * (jnp.clip(mean.products[:, 1] / mean_square, -1, 1) - echo)
    measured = 1 - common - DAMPING * jnp.minimum(echo, 0) ** 2
    noise = state.noise[order]
    noise += jnp.where((n > 1) & (mean_square > 1e-30), weight * (measured - noise), 0)
    # An overflow would stay in the moment and hide the signal for ever. With NaN, the step is left out.
    r = jnp.where(jnp.isfinite(total + square), jnp.clip(1 - noise, 0, 1), jnp.nan)

    def factor(
        grad: jax.Array, sums: list[jax.Array], own_sums: list[jax.Array], row: jax.Array
    ) -> tuple[Any, Factors]:
        return row[0], factor_moment(sums, own_sums if num_workers <= MAX_FEW_WORKERS else [], grad.shape, *row[1:])

    rows = from_rows(stacks, jnp.stack([r, optax.tree.bias_correction(total, b2, count), own_total], 1))
    corrections = stacks.map(factor, stacked, _by_stack(mean.sums, sums), _by_stack(own.message.sums, sums), rows)

    products = jnp.stack([p * p, p * (own.message.projections - mean.projections)], 1).sum(2)
    message = to_vector(like._replace(products=products))
    message = jnp.where(jnp.isfinite(message), message, 0)
    scalars = jnp.stack([(1 - b2) * square / jnp.maximum(total, 1e-30), total, echo], 1)
    return stacks.unstack(corrections, grads), state._replace(
        noise=state.noise.at[order].set(noise),
        own=OwnGradient(to_vector((message, scalars), len(state.own.tree))),
        statistics=state.statistics._replace(mean=to_vector(message, len(state.statistics.mean))),
    )


def _by_stack(by_direction: list[list[jax.Array]], like: list[list[jax.Array]]) -> list[list[jax.Array]]:
    """Regroup the sums of a message by their stacks of leaves."""
    directions = list(map(iter, by_direction))
    return [[next(directions[k]) for k in range(len(each))] for each in like]
