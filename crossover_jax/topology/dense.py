"""Draws a random gossip topology whose rounds, taken together, send equally much between all pairs of workers.

In each round, worker i receives from the workers i XOR m for some masks m, if the numbers of workers and peers allow
it. Otherwise it receives from the workers i − s (mod n) for some shifts s.
"""

import functools
import math

import numpy as np
from jaxtyping import Float, Int

from crossover_jax._base.checks import at_least
from crossover_jax.topology.graphs import ring, strided
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.random import advised_pool_size

# Overlapped gossip uses `all_pairs` by default up to this many workers. Each worker then has a connection to every
# other, and NCCL splits an all-to-all with too many connections into kernels that run one after another.
MAX_ALL_PAIRS_WORKERS = 128
SWAPS_PER_SHIFT = 40  # the length of the local search in `_search_shifts`


def all_pairs(num_workers: int, peers: int = 1, seed: int = 0) -> Pool:
    """Draw n − 1 rounds in which, together, every worker sends to every other one `peers` times.

    With one segment for each round, a step's messages are thus one all-to-all. The rounds are ordered for `rotate`:
    successive ones remove different directions of disagreement. If all others are peers, a single round does the same.

    Args:
      num_workers: n.
      peers: how many workers get a segment at once.
      seed: must be the same on all processes.

    >>> np.sort(all_pairs(5, peers=2).receive_from[..., 0], axis=None)  # whom worker 0 receives from
    array([1, 1, 2, 2, 3, 3, 4, 4])
    """
    at_least(1, num_workers=num_workers, peers=peers)
    if num_workers == 1:
        return ring(1)
    if peers >= num_workers - 1:
        return strided(num_workers, peers)
    num_workers, peers = int(num_workers), int(peers)
    workers = np.arange(num_workers)
    are_powers_of_two = num_workers.bit_count() == (peers + 1).bit_count() == 1
    if are_powers_of_two and math.gcd(peers.bit_length(), num_workers - 1) == 1:
        sources = workers ^ _draw_masks(num_workers, peers, seed)[..., None]
    else:
        sources = (workers - _search_shifts(num_workers, peers, seed)[..., None]) % num_workers
    return Pool.from_peers(sources, 1 / (peers + 1))


def needs_all_pairs(num_workers: int, peers: int = 1) -> bool:
    """Return whether overlapped gossip should use the topology in which every worker sends to all others.

    For few workers, the usual pool of `crossover` has all shifts already.
    """
    has_all_shifts = peers == 1 and advised_pool_size(num_workers) >= num_workers - 1
    return not has_all_shifts and num_workers <= MAX_ALL_PAIRS_WORKERS


def _draw_masks(num_workers: int, peers: int, seed: int) -> Int[np.ndarray, "rounds peers"]:
    """Draw masks m such that worker i averages with the workers i XOR m, for n = 2**k.

    The masks are the states of a linear-feedback shift register of maximal period. It visits every mask once, and any k
    successive states are linearly independent. So averaging along k of them gives the exact mean, as on a hypercube.
    Each round uses all XOR combinations of the next log2(peers + 1) states.
    """
    rng = np.random.default_rng([seed, num_workers, peers])
    states: list[int] = []
    while len(set(states)) < num_workers - 1:
        polynomial = num_workers | int(rng.integers(num_workers)) | 1
        states = [1]
        for _ in range(num_workers - 2):
            shifted = 2 * states[-1]
            states.append(shifted ^ polynomial if shifted >= num_workers else shifted)
    states_per_round = peers.bit_length()
    span = np.zeros((num_workers - 1, 1), int)
    for direction in np.reshape(states * states_per_round, (-1, states_per_round)).T:
        span = np.hstack([span, span ^ direction[:, None]])
    return span[:, 1:]


@functools.cache
def _search_shifts(num_workers: int, peers: int, seed: int) -> Int[np.ndarray, "rounds peers"]:
    """Order the cyclic shifts at random, and then swap two of them wherever that makes workers agree sooner."""
    rng = np.random.default_rng([seed, num_workers, peers])
    order = 1 + rng.permutation(num_workers - 1)
    shifts = np.tile(order, peers).reshape(-1, peers)
    frequencies = np.arange(1, num_workers)
    eigenvalues = np.exp(2j * np.pi * np.outer(np.arange(num_workers), frequencies) / num_workers)  # of each shift

    def squared_gains(rounds: np.ndarray) -> np.ndarray:
        """Return the factor by which each round scales the variance of each Fourier mode of the workers' values."""
        return np.abs((1 + eigenvalues[rounds].sum(1)) / (peers + 1)) ** 2

    gains = squared_gains(shifts)
    horizon = math.ceil(math.log(num_workers + 0.5, peers + 1)) + 2
    for positions in rng.integers(shifts.size, size=(SWAPS_PER_SHIFT * shifts.size, 2)):
        rounds = positions // peers
        new_shifts, new_gains = shifts.copy(), gains.copy()
        new_shifts.flat[positions] = shifts.flat[positions[::-1]]
        new_gains[rounds] = squared_gains(new_shifts[rounds])
        starts = np.unique((rounds[:, None] - np.arange(horizon)) % len(shifts))
        # Score only the windows of `horizon` successive rounds that contain a swapped shift.
        windows = (starts + np.arange(horizon)[:, None]) % len(shifts)
        # Without the margin, rounding would decide ties, and hosts might end with different pools.
        if _remaining_variance(new_gains[windows]) < _remaining_variance(gains[windows]) - 1e-9:
            shifts, gains = new_shifts, new_gains
    return shifts


def _remaining_variance(squared_gains: Float[np.ndarray, "steps windows frequencies"]) -> float:
    """Sum the variance between workers that is left of unit noise after each of these gossip steps."""
    return np.cumprod(squared_gains, axis=0).sum()
