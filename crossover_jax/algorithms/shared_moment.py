"""Lets workers share Adam's second moment, by each matrix's sums of rows and of columns.

A worker that divides by its own moment biases the workers' mean wherever their moments differ: for rare rows, small
batches, or unlike data. The product F of the mean sums is Adafactor's estimate of the workers' mean moment. Vectors are
averaged whole.

With few workers, a worker's own moment tells more about one element than F does. So there F replaces it only as far as
the worker's sums differ from the mean sums, and workers whose moments are equal take Adam's steps.
"""

import math
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax.costs.exact_means import Shape, find_summed_axes

# F misses elements that have scales of their own. So it may exceed a worker's own moment by at most this factor.
MAX_EXCESS = 4
MAX_FEW_WORKERS = 7  # with more, an element's own moment is mostly noise, and F is the better estimate
MAX_TOTAL = 100  # shared sums that exceed a worker's own by this factor hold another's spike, and are ignored


@partial(jax.jit, inline=True)  # traced once for each shape
def sum_moment(moment: jax.Array) -> list[jax.Array]:
    """Return the sums that a worker sends of one leaf's second moment, with their axes kept."""
    moment = jnp.real(moment).astype(jnp.float32)
    sums = [moment.sum(axes, keepdims=True) for axes in find_summed_axes(moment.shape)]
    return [jnp.where(jnp.isfinite(x), x, 0) for x in sums]


class Factors(NamedTuple):
    """The estimate F of a leaf's mean moment, as vectors that broadcast to its shape."""

    is_usable: jax.Array
    vectors: list[jax.Array]
    ratios: list[jax.Array]  # of the mean's vectors to the worker's own; none with many workers


def factor_moment(
    sums: list[jax.Array], own_sums: list[jax.Array], shape: Shape, total: jax.Array, earlier_total: jax.Array
) -> Factors:
    """Estimate the workers' mean moment from the mean of their `sums`, which are a step old.

    They grow as the sum of this worker's own moment has since, from `earlier_total` to `total`. `own_sums` are this
    worker's, or empty with many workers.
    """

    def factor(sums: list[jax.Array]) -> list[jax.Array]:
        columns = [x / jnp.maximum(x.sum(find_summed_axes(shape)[0], keepdims=True), 1e-30) for x in sums[1:]]
        return [*sums[:1], *columns]

    is_usable = earlier_total > jnp.maximum(sums[0].sum() / MAX_TOTAL, 1e-30)
    rows, *columns = means = factor(sums)
    ratios = [jnp.clip(x / jnp.maximum(own, 1e-30), 1e-3, 1e3) for x, own in zip(means, factor(own_sums), strict=False)]
    return Factors(is_usable, [total / jnp.where(is_usable, earlier_total, 1) * rows, *columns], ratios)


def share_moment(own: jax.Array, factors: Factors, num_workers: int) -> jax.Array:
    """Return F, kept near a worker's `own` moment. The mean is at least that over the number of workers."""
    real = jnp.real(own)
    ones = jnp.ones_like(real, jnp.float32)  # sharded alike, also on Explicit axes
    near = jnp.clip(math.prod(factors.vectors, start=ones), real / num_workers, min(num_workers, MAX_EXCESS) * real)
    if factors.ratios:
        # Elements differ between workers by more than their sums do, hence the square.
        ratio = math.prod(factors.ratios, start=ones) ** 2
        near = jnp.clip(near, *(bound(real * ratio, real / ratio) for bound in (jnp.minimum, jnp.maximum)))
    return jnp.where(factors.is_usable, near, real).astype(own.dtype)
