"""Draws gossip topologies in which workers exchange in pairs, so that what one of them gains the other loses."""

import numpy as np
from jaxtyping import Int

from crossover_jax.topology.dense import all_pairs
from crossover_jax.topology.pool import Pool


def pairs(num_workers: int, *, is_dense: bool, seed: int = 0) -> Pool:
    """Return rounds that each match the workers in pairs. Of an odd number, one worker in each round has no peer.

    If `is_dense`, any two workers meet in exactly one round. Otherwise there are only about log2 n rounds.

    >>> pairs(6, is_dense=False).receive_from[:, 0]
    array([[1, 0, 5, 4, 3, 2],
           [3, 2, 1, 0, 5, 4],
           [5, 4, 3, 2, 1, 0]])
    """
    workers, powers = np.arange(num_workers), 2 ** np.arange(max(1, (num_workers - 1).bit_length()))[:, None]
    if num_workers.bit_count() == 1 and num_workers > 1:
        return all_pairs(num_workers, seed=seed) if is_dense else Pool.from_peers((workers ^ powers)[:, None], 0.5)
    if is_dense:
        return Pool.from_peers(np.random.default_rng([seed, num_workers]).permutation(_round_robin(num_workers)), 0.5)
    # Knödel's graph, whose last sum is capped so that it does not repeat an earlier one.
    sums = np.minimum(2 * powers - 1, num_workers - 1) if num_workers % 2 == 0 else powers - 1
    return Pool.from_peers((np.unique(sums)[:, None, None] - workers) % num_workers, 0.5)


def _round_robin(num_workers: int) -> Int[np.ndarray, "rounds 1 workers"]:
    """In round r, worker i meets r − i on a circle of odd length. One that would meet itself meets the last worker."""
    circle = np.arange(num_workers - 1 + num_workers % 2)
    peers = (circle[:, None] - circle) % len(circle)
    if num_workers % 2 == 0:
        is_idle = peers == circle
        peers = np.column_stack([np.where(is_idle, len(circle), peers), is_idle.argmax(1)])
    return peers[:, None]
