"""Draws random gossip topologies. In all but `pull`, each worker sends and receives one message per round.

A topology is a `Pool` of P = `pool_size` rounds for n workers, and W is a round's mixing matrix. In a shift, every
worker sends to the worker a fixed distance ahead. The default topology, `latin`, consists of shifts.

All draws come from `np.random.default_rng([seed, num_workers, pool_size])`: every host draws the same pool without a
message. For a single worker every pool is one round without messages. Sizes below 1 raise `ValueError`.
"""

import itertools
import math

import numpy as np
from jaxtyping import Bool, Int

from crossover_jax._base.checks import at_least
from crossover_jax.topology.graphs import ring
from crossover_jax.topology.pool import Pool


def latin(num_workers: int, pool_size: int, seed: int = 0, *, tries: int = 40, swaps: bool = True) -> Pool:
    """Draw distinct random cyclic shifts, rows of a Latin square: in round `p` everyone sends `s_p` workers ahead.

    No worker sends to another twice in a pass. In every round, all hosts and all slices send equally many messages.
    Between slices a shift compiles without conditionals. Of `tries` draws the best contracting one is kept: it has the
    smallest worst-direction mean square max_{f≠0} 1/P Σ_p ½(1 + cos 2πf s_p/n). Take P ≥ 2·log2 n. `swaps=False` leaves
    out the shift of n/2, which exchanges in pairs: between CPU hosts (Gloo) such a round needs an all-reduce of each
    pair to be as fast as the others. Raises `ValueError` if `pool_size` is more than the number of shifts.

    >>> np.sort(latin(5, pool_size=4).receive_from[:, 0, 0])  # whom worker 0 receives from
    array([1, 2, 3, 4])
    """
    at_least(1, num_workers=num_workers, pool_size=pool_size, tries=tries)
    if num_workers == 1:
        return ring(1)
    all_shifts = np.array([s for s in range(1, num_workers) if swaps or 2 * s != num_workers])
    if pool_size > len(all_shifts):
        raise ValueError(
            f"`pool_size` must be at most {len(all_shifts)}, the number of shifts of {num_workers} workers"
            f"{'' if swaps else ' that swap none'}, got {pool_size}."
        )
    rng = np.random.default_rng([seed, num_workers, pool_size])
    # Few random shifts often mix slowly in some direction. So draw many sets, and score all of them with one FFT.
    draws = np.stack([all_shifts[rng.choice(len(all_shifts), pool_size, replace=False)] for _ in range(tries)])
    is_drawn = np.zeros((tries, num_workers))
    np.put_along_axis(is_drawn, draws, 1.0, axis=1)
    # A shift s has eigenvalues |λ_f|² = ½(1 + cos 2πf s/n). Keep the draw whose largest sum of cosines is smallest.
    shifts = draws[np.argmin(np.fft.rfft(is_drawn)[:, 1:].real.max(1))]
    return Pool.from_peers((np.arange(num_workers) - shifts[:, None, None]) % num_workers, 0.5)


def advised_pool_size(num_workers: int, num_segments: int | None = None) -> int:
    """Return the number of shifts for `latin` that mixes well: about 2 log2 n, at least 8, at most n − 1.

    For an exchange in `num_segments` equal segments, the size is a divisor of their number, so that every shift is one
    channel. It is then between half and twice the usual size, and a round mixes at least half as much (in the logarithm
    of `contraction`). With fewer segments than half the usual size there is no such divisor: the usual size remains,
    and the exchange compiles to a `lax.switch` per segment. Raises `ValueError` for segments that would need a pool
    which hardly mixes; the message names the nearest numbers that work.

    >>> advised_pool_size(64), advised_pool_size(64, 26), advised_pool_size(8)
    (12, 13, 7)
    """
    at_least(1, num_workers=num_workers)
    most = max(1, num_workers - 1)
    wanted = min(most, max(8, math.ceil(2 * math.log2(num_workers))))
    if num_segments is None:
        return wanted
    at_least(1, num_segments=num_segments)
    if 2 * num_segments < wanted:
        return wanted
    if size := _divisor_near(wanted, most, num_segments):
        return size
    below, above = (
        next(s for s in itertools.count(num_segments, step) if _divisor_near(wanted, most, s)) for step in (-1, 1)
    )
    raise ValueError(
        f"`num_segments` must have a divisor from {math.ceil(wanted / 2)} to {min(2 * wanted, most)}, the sizes of a "
        f"pool that mixes {num_workers} workers well, got {num_segments}: take {below} or {above}."
    )


def _divisor_near(wanted: int, most: int, number: int) -> int | None:
    """Find a divisor of `number` near `wanted`, or return None.

    It is the largest from `wanted` / 2 to `wanted`, or else the smallest up to twice `wanted`.
    """
    # A pool below half the wanted size hardly mixes: with 64 workers, one shift leaves 0.998 of some disagreement.
    smaller = range(wanted, (wanted - 1) // 2, -1)
    # A larger pool mixes no worse, but sends more and smaller messages.
    larger = range(wanted + 1, min(2 * wanted, most) + 1)
    return next((size for size in itertools.chain(smaller, larger) if number % size == 0), None)


def symmetric(num_workers: int, pool_size: int, slices: int, *, seed: int = 0) -> Pool:
    """Draw random permutations without fixed points that have the same pattern in every TPU slice.

    The permutations are invariant under a cyclic shift of the slices.

    `(slice, local)` receives from `(slice + d[local], π[local])`: every slice sends equally many messages out, and the
    permutation compiles without a branch per slice. Raises `ValueError` when `slices` does not divide `num_workers`.

    >>> source = symmetric(12, pool_size=1, slices=3).receive_from[0, 0].reshape(3, 4)
    >>> (source[1] == (source[0] + 4) % 12).all()
    np.True_
    """
    at_least(1, num_workers=num_workers, pool_size=pool_size, slices=slices)
    if num_workers % slices:
        raise ValueError(f"`slices` must divide `num_workers`, got {slices} slices of {num_workers} workers.")
    if num_workers == 1:
        return ring(1)
    rng = np.random.default_rng([seed, num_workers, pool_size])
    return Pool.from_peers(
        np.stack([[_draw_symmetric(rng, slices, num_workers // slices)] for _ in range(pool_size)]), 0.5
    )


def balanced(num_workers: int, pool_size: int, seed: int = 0) -> Pool:
    """Draw the paper's load-balanced random topology: workers choose in turn among those not yet chosen.

    Worker `i` receives from the one it chose. The published listing can leave the last worker only itself. So, as in
    the authors' code, worker n−2 takes worker n−1 if that one is still free. The distribution is not quite uniform over
    derangements (total variation distance 1/9 for n = 4).
    Reference: Yeo et al., Crossover-SGD, arXiv:2012.15198, Algorithm 2.

    >>> balanced(2, pool_size=1).receive_from
    array([[[1, 0]]])
    """
    at_least(1, num_workers=num_workers, pool_size=pool_size)
    if num_workers == 1:
        return ring(1)
    rng = np.random.default_rng([seed, num_workers, pool_size])
    return Pool.from_peers(np.stack([[_choose_in_turn(rng, num_workers)] for _ in range(pool_size)]), 0.5)


def derangements(num_workers: int, pool_size: int, seed: int = 0) -> Pool:
    """Draw independent, exactly uniform permutations without fixed points, by rejection (e ≈ 2.7 tries each).

    >>> (derangements(5, pool_size=9).receive_from == np.arange(5)).any()
    np.False_
    """
    return symmetric(num_workers, pool_size, slices=1, seed=seed)


def pull(num_workers: int, pool_size: int, seed: int = 0) -> Pool:
    """Draw a topology without load balancing: each worker averages with an independently chosen random other one.

    A worker that several others choose sends several copies, and one that nobody chooses sends none. So the rows of W
    sum to 1 but its columns do not, and the average drifts. If the busiest worker sends K copies, each round has K
    permutations, padded with messages of weight 0. A worker thus sends up to K models here, where MPI would send one on
    average. `transpose()` gives the push variant, which keeps the sum.

    >>> pool = pull(8, pool_size=4)
    >>> pool.keeps_agreement, pool.keeps_mass
    (True, False)
    """
    at_least(1, num_workers=num_workers, pool_size=pool_size)
    if num_workers == 1:
        return ring(1)
    rng = np.random.default_rng([seed, num_workers, pool_size])
    # Draw uniformly among the other workers: take a number below n − 1, and skip the worker's own index.
    other = rng.integers(num_workers - 1, size=(pool_size, num_workers))
    senders = other + (other >= np.arange(num_workers))
    # The k-th worker that chose a sender is served in permutation k, so that no permutation uses a sender twice.
    ranks = np.stack([_rank_among_equals(row) for row in senders])
    is_served = ranks[:, None] == np.arange(ranks.max() + 1)[:, None]
    receive_from = [
        [_complete_permutation(row, mask) for mask in masks] for row, masks in zip(senders, is_served, strict=True)
    ]
    return Pool.from_peers(np.array(receive_from), 0.5 * is_served)


def _draw_symmetric(rng: np.random.Generator, slices: int, size: int) -> Int[np.ndarray, "workers"]:
    """Draw a uniform permutation without fixed points that has the same pattern in every TPU slice."""
    # Rejection sampling is exactly uniform. It takes only about e ≈ 2.7 draws, whatever the size.
    while True:
        local, distance = rng.permutation(size), rng.integers(slices, size=size)
        if ((local != np.arange(size)) | (distance != 0)).all():
            return ((np.arange(slices)[:, None] + distance) % slices * size + local).ravel()


def _choose_in_turn(rng: np.random.Generator, num_workers: int) -> Int[np.ndarray, "workers"]:
    """Draw a permutation without fixed points, in which each worker in turn picks a sender that is still free."""
    # Removing from `free` by swapping with its last entry takes constant time, which matters for 16,384 workers.
    free, chosen = list(range(num_workers)), []
    position = list(range(num_workers))  # each worker's index in `free`, or −1 once it is taken
    for i, u in enumerate(rng.random(num_workers).tolist()):
        last = free[-1]
        if i == num_workers - 2 and position[-1] >= 0:  # else the last worker might be left with itself
            choice = num_workers - 1
        else:
            # Draw uniformly among the free workers except i: leave out the last entry, and use it if i is drawn.
            choice = free[int(u * (len(free) - (position[i] >= 0)))]
            choice = last if choice == i else choice
        free[position[choice]], position[last] = last, position[choice]  # move the last entry into the gap
        free.pop()
        position[choice] = -1
        chosen.append(choice)
    return np.array(chosen)


def _rank_among_equals(values: Int[np.ndarray, "workers"]) -> Int[np.ndarray, "workers"]:
    """Count, for each entry, how many earlier entries hold the same value."""
    order = np.argsort(values, kind="stable")
    rank = np.arange(len(values)) - np.searchsorted(values[order], values[order])
    return rank[np.argsort(order)]


def _complete_permutation(
    source: Int[np.ndarray, "workers"], wanted: Bool[np.ndarray, "workers"]
) -> Int[np.ndarray, "workers"]:
    """Extend the `wanted` entries of `source` to a full permutation, with as few extra messages as possible."""
    everyone = np.arange(len(source))
    result = np.where(wanted, source, -1)
    # A worker that neither receives nor sends maps to itself, which sends no message. A worker that only sends gets a
    # dummy message of weight 0 from a worker that only receives. There are equally many of both.
    idle = np.setdiff1d(everyone[~wanted], source[wanted])
    result[idle] = idle
    result[result < 0] = np.setdiff1d(everyone, result)
    return result
