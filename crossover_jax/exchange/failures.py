"""Gossip over links that lose messages at random."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jaxtyping import Array, Int

from crossover_jax._base.axes import axis_or_default
from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.backends.cpu_hosts import InTurn
from crossover_jax.exchange.cuts import whole
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.lowering import row_at
from crossover_jax.exchange.mixing import Mix, TableOrFunction, gossip, make_table
from crossover_jax.topology.pool import Pool, check_pool
from crossover_jax.topology.tables import cycle


def lossy_gossip(
    pool: Pool,
    drop: float,
    table: TableOrFunction = cycle,
    *,
    seed: int = 0,
    axis: str | None = None,
    specs: PyTree = None,
    wire: str | None = None,
) -> Mix:
    """Build a gossip of the whole model that loses each message with the probability `drop`, but keeps the mean.

    A worker takes its own value in place of a lost one: x_i <- x_i + Σ_j arrived[i, j] W[i, j] (x_j − x_i). That keeps
    the mean only if whoever loses an incoming message also loses an outgoing one. So a link of a symmetric W fails in
    both directions, and in a directed W the messages of a cycle fail together. Lost messages still count as sent.

    Raises `ValueError` unless W is doubly stochastic, and either symmetric or with one weight along each cycle.

    >>> from crossover_jax import topology
    >>> mix = jax.vmap(lossy_gossip(topology.ring(8), 0.3), in_axes=(0, None), axis_name="worker")
    >>> round(mix(jnp.arange(8.0), 0).mean().item(), 5)
    3.5
    """
    check_pool(pool)
    if not 0 <= drop < 1:
        raise ValueError(f"`drop` must be at least 0 and below 1, got {drop}.")
    if not (pool.keeps_agreement and pool.keeps_mass):
        raise ValueError("`drop` needs weights whose rows and columns sum to 1, got others: choose another topology.")
    table = make_table(table, pool, whole())
    groups = np.stack([_failure_groups(pool, p) for p in range(pool.num_rounds)])
    fetches = []  # each replaces a worker's values by those of one peer
    for k in range(pool.num_peers):
        is_used = pool.share[:, 1 + k : 2 + k] > 0
        one_peer = Pool.from_peers(pool.receive_from[:, k : k + 1], is_used.astype(np.float64))
        fetches.append(gossip(one_peer, whole(), table, axis, specs=specs, wire=wire))
    can_overlap = all(fetch.can_overlap for fetch in fetches)

    def mix(tree: PyTree, step: Step) -> PyTree:
        in_turn = InTurn(not can_overlap)
        received = [in_turn(fetch, tree, step) for fetch in fetches]
        me = lax.axis_index(axis_or_default(axis))
        p = row_at(table, jnp.asarray(step))[0]
        key = jax.random.fold_in(jax.random.key(seed, impl="threefry2x32"), step)  # all workers draw the same
        arrives = jax.random.uniform(key, (groups[0].size,), jnp.float32)[jnp.asarray(groups)[p, :, me]] >= drop
        shares = jnp.where(arrives, jnp.asarray(pool.share)[p, 1:, me], 0)

        def average(x: Array, *peer_values: Array) -> Array:
            if not jnp.issubdtype(jnp.result_type(x), jnp.inexact):
                return x
            own = mixed = x.astype(widened(x.dtype))
            for share, peer_value in zip(shares.astype(own.dtype), peer_values, strict=True):
                mixed = mixed + jnp.where(share == 0, 0, share * (peer_value.astype(own.dtype) - own))
            return mixed.astype(x.dtype)

        return jax.tree.map(average, tree, *received)

    return Mix(mix, axis, specs=specs, can_overlap=can_overlap, wires=(wire,))


def _failure_groups(pool: Pool, p: int) -> Int[np.ndarray, "peers workers"]:
    """Assign each message of round `p` to a group whose messages arrive together or are lost together."""
    sources, shares = pool.receive_from[p], pool.share[p, 1:]
    workers = np.arange(pool.num_workers)
    matrix = pool.matrix(p)
    if np.allclose(matrix, matrix.T, rtol=0, atol=1e-7):
        links = np.minimum(sources, workers) * pool.num_workers + np.maximum(sources, workers)
        return np.unique(links, return_inverse=True)[1].reshape(sources.shape)
    if not np.allclose(shares, np.take_along_axis(shares, sources, axis=1), rtol=0, atol=1e-7):
        raise ValueError(
            "`drop` cannot keep the mean on a directed graph with unequal weights: use a symmetric matrix, such as "
            "(W + W.T) / 2."
        )
    lowest = np.broadcast_to(workers, sources.shape)  # becomes the lowest worker of each cycle, by pointer jumping
    for _ in range(pool.num_workers.bit_length()):
        lowest = np.minimum(lowest, np.take_along_axis(lowest, sources, axis=1))
        sources = np.take_along_axis(sources, sources, axis=1)
    return lowest + pool.num_workers * np.arange(pool.num_peers)[:, None]
