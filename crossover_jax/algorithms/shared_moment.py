"""Lets workers share Adam's second moment, by each matrix's sums of rows and of columns.

A worker that divides by its own moment biases the workers' mean wherever their moments differ: for rare rows, small
batches, or unlike data. The product F of the mean sums is Adafactor's estimate of the workers' mean moment. Vectors are
averaged whole.
"""

from functools import partial

import jax
import jax.numpy as jnp

from crossover_jax.costs.exact_means import find_summed_axes

# F misses elements that have scales of their own. So it may exceed a worker's own moment by at most this factor.
MAX_EXCESS = 4
MAX_TOTAL = 100  # shared sums that exceed a worker's own by this factor hold another's spike, and are ignored


@partial(jax.jit, inline=True)  # traced once for each shape
def sum_moment(moment: jax.Array) -> list[jax.Array]:
    """Return the sums that a worker sends of one leaf's second moment, with their axes kept."""
    moment = jnp.real(moment).astype(jnp.float32)
    sums = [moment.sum(axes, keepdims=True) for axes in find_summed_axes(moment.shape)]
    return [jnp.where(jnp.isfinite(x), x, 0) for x in sums]


def share_moment(
    own: jax.Array, total: jax.Array, sums: list[jax.Array], earlier_total: jax.Array, num_workers: int
) -> jax.Array:
    """Estimate the workers' mean moment from the mean of their `sums`, which are a step old.

    They grow as the sum of this worker's `own` moment has since, from `earlier_total` to `total`. The mean is at least
    the own moment over the number of workers.
    """
    is_usable = earlier_total > jnp.maximum(sums[0].sum() / MAX_TOTAL, 1e-30)
    real, (rows, *columns) = jnp.real(own), sums
    growth = total / jnp.where(is_usable, earlier_total, 1)
    shared = jnp.ones_like(real, jnp.float32) * (growth * rows)  # sharded like the moment, also on Explicit axes
    for column_sums in columns:
        totals = column_sums.sum(find_summed_axes(own.shape)[0], keepdims=True)
        shared = shared * (column_sums / jnp.maximum(totals, 1e-30))
    near = jnp.clip(shared, real / num_workers, min(num_workers, MAX_EXCESS) * real)
    return jnp.where(is_usable, near, real).astype(own.dtype)
