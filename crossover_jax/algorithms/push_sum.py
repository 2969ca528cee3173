"""Push-sum: gossip with column-stochastic mixing matrices, with weights that correct the resulting bias."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jaxtyping import Array

from crossover_jax._base.axes import axis_or_default, check_axis, vary
from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.algorithms.optimizers import apply_if_finite, as_optimizer, make_checked_init
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.lowering import Pieces, row_at
from crossover_jax.exchange.mixing import TableOrFunction, exchange, fill_segments, make_table
from crossover_jax.exchange.packing import Leaves, map_packed
from crossover_jax.topology.pool import Pool, check_pool
from crossover_jax.topology.tables import shuffle


class PushSumState(NamedTuple):
    optimizer: PyTree
    weights: jax.Array  # [segments, workers], the same on all workers


def push_sum(
    optimizer: optax.GradientTransformation,
    pool: Pool,
    cut: Cut,
    table: TableOrFunction = shuffle,
    *,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
    wire: str | None = None,
    in_flight: int | None = None,
) -> Algorithm:
    """Create stochastic gradient push for mixing matrices that keep only mass, that is, whose columns sum to 1.

    A step is x <- W(x + u(z)), w <- W w, z = x / w.

    Gradient, optimizer and weight decay see the unbiased z; the optimizer's update is added to the biased x, so that
    bounds do not hold (see `mix_during`). If a pool also keeps agreement, w stays 1 and this is `mix_after`. The
    weights are exact with every `wire`, and every wire keeps the mass. Arguments are those of `gossip`. `model` divides
    all floating-point leaves: pass it only those that are trained. Raises `ValueError` if the pool does not keep mass.

    `by_size` and `by_rows` split each device's shard into segments, so the push-sum weights are valid only for that
    sharding. To resume with another number of devices per worker, use `whole` or `by_module`.

    Every worker computes all weights, so messages contain none. At each step workers also share their own weights,
    `[segments, workers]` numbers: if a loop restores one worker's state, its peers continue with the restored weight.

    Reference: Assran et al., Stochastic Gradient Push, arXiv:1811.10792, Algorithm 1.

    >>> from crossover_jax import topology, whole
    >>> algorithm = push_sum(optax.sgd(0.0), topology.pull(4, 1).transpose(), whole())
    >>> x = jnp.arange(4.0)
    >>> step = jax.vmap(lambda x, s: algorithm.update(x, s, x, 0), in_axes=(0, None), axis_name="worker")
    >>> x, state = step(x, algorithm.init(x[0]))
    >>> x.sum().item(), state.weights[0].sum().item()
    (6.0, 4.0)
    """
    check_pool(pool)
    if not pool.keeps_mass:
        raise ValueError("`pool` must keep mass (columns of W sum to 1) for push-sum, this one does not: transpose it?")
    optimizer, table = as_optimizer(optimizer), make_table(table, pool, cut)
    mix = exchange(pool, cut, table, axis, leaves, specs, wire, in_flight)
    init_optimizer = make_checked_init(optimizer)

    def debiased_params(params, state):
        axis_name = axis_or_default(axis)
        check_axis(axis_name)
        return map_packed(_debias, params, cut, axis_name, leaves, specs, state.weights[:, lax.axis_index(axis_name)])

    def init(params):
        weights = jnp.ones((cut.num_segments, pool.num_workers), jax.dtypes.canonicalize_dtype(np.float64))
        return PushSumState(init_optimizer(params), weights)

    def update(grads, state, params, step, **extra):
        updates, new = optimizer.update(grads, state.optimizer, debiased_params(params, state), **extra)
        params, new = apply_if_finite(params, updates, new, state.optimizer)
        axis_name = axis_or_default(axis)
        # Take each worker's weights from that worker. If its state was restored, its peers' copies are too recent.
        weights = vary(lax.all_gather(state.weights[:, lax.axis_index(axis_name)], axis_name, axis=1), axis_name)
        return mix(params, step), PushSumState(new, _mix_weights(weights, pool, row_at(table, jnp.asarray(step))))

    return Algorithm(init, update, debiased_params)


def _mix_weights(weights: Array, pool: Pool, row: Array) -> Array:
    """Return all workers' push-sum weights after a round: w[s] <- pool.matrix(row[s]) w[s]; −1 changes nothing."""
    own_share, *peer_shares = jnp.moveaxis(jnp.asarray(pool.share, weights.dtype)[row], 1, 0)
    pushed = own_share * weights
    for k, share in enumerate(peer_shares):
        pushed = pushed + share * jnp.take_along_axis(weights, jnp.asarray(pool.receive_from)[row, k], axis=1)
    return jnp.where(row[:, None] < 0, weights, pushed)


def _debias(arrays: list[Array], pieces: Pieces, weights: Array) -> list[Array]:
    """Divide each segment of the parameters by its push-sum weight."""
    wide = [x.astype(widened(x.dtype)) for x in arrays]
    scales = [fill_segments(weights, x, d, bounds) for x, (d, bounds) in zip(wide, pieces, strict=True)]
    return [(w / scale).astype(x.dtype) for x, w, scale in zip(arrays, wide, scales, strict=True)]
