"""Lengthens normalized steps, such as Muon's, by what the workers' mean is measured to lose of them."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.axes import Axis
from crossover_jax._base.leaves import PyTree
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.sharing import find_shared_axes, share_statistics
from crossover_jax.algorithms.statistics import (
    CLOCK_PERIOD,
    Statistics,
    from_rows,
    from_vector,
    project_all,
    read_clock,
    to_vector,
)
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import STEP_PROJECTIONS

DECAY = 0.9


class StepLengthState(NamedTuple):
    squares: jax.Array  # shape=(2 · leaves,): for each leaf, moving averages of ⟨|p|²⟩ and |⟨p⟩|²
    statistics: Statistics  # a clock, and for each leaf ⟨p⟩ and ⟨|p|²⟩


def lengthen_steps() -> optax.GradientTransformationExtraArgs:
    """Scale each leaf's step so that the workers' mean step is as long as one worker's was.

    With random projections p of the step, and means ⟨·⟩ over n workers, the factor is √(⟨|p|²⟩ / |⟨p⟩|²). It is
    averaged over about ten earlier steps, and lies between 1 and √n. It is 1 where no all-reduce is possible.

    >>> import crossover_jax as cj
    >>> tx, steps = lengthen_steps(), jnp.array([[3.0, 4.0], [3.0, -4.0], [3.0, 4.0], [3.0, -4.0]])
    >>> update = cj.per_worker(tx.update, 4, donate=False)
    >>> _, state = update(steps, cj.copies(tx.init(steps[0]), 4))
    >>> round(jnp.linalg.norm(update(steps, state)[0].mean(0)).item(), 3)
    5.0
    """

    def init(params: PyTree) -> StepLengthState:
        num_leaves = max(1, len(jax.tree.leaves(params)))  # orbax saves no empty array
        statistics = Statistics.zeros(num_leaves * (STEP_PROJECTIONS + 1) + 1)
        return StepLengthState(jnp.zeros(2 * num_leaves, jnp.float32), statistics)

    def update(
        updates: PyTree, state: Any, params: PyTree = None, *, worker_axes: Axis | None = None, **extra: Any
    ) -> tuple[PyTree, StepLengthState]:
        del params, extra
        (steps, treedef), axes = jax.tree.flatten(updates), find_shared_axes(worker_axes)
        if not (steps and axes):
            return updates, state
        stacks, clock = Stacks(steps), read_clock(state.statistics)
        # The projections change at each step, or the slowly changing steps would keep their error.
        p = project_all(steps, STEP_PROJECTIONS, clock)[:, :-1]
        own = (clock + 1) % CLOCK_PERIOD, p, jnp.sum(p**2, 1)
        _, mean, mean_square = from_vector(state.statistics.mean, own)
        squares = jnp.stack([mean_square, jnp.sum(mean**2, 1)])
        squares += DECAY * from_vector(state.squares, squares)
        most = jnp.maximum(state.statistics.num_averaged, 1)
        factors = jnp.sqrt(jnp.clip(squares[0] / jnp.maximum(squares[1], 1e-30), 1, most))
        factors = stacks.unstack(from_rows(stacks, factors), steps)
        steps = [(x * factor).astype(x.dtype) for x, factor in zip(steps, factors, strict=True)]
        statistics = share_statistics(state.statistics, to_vector(own), axes)
        return treedef.unflatten(steps), StepLengthState(to_vector(squares, len(state.squares)), statistics)

    return with_standard_promotion(optax.GradientTransformationExtraArgs(init, update))
