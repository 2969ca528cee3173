"""Builds deterministic gossip topologies: ring, torus, star, exponential, hypercube, complete and Base-(k+1).

Each is a `Pool`, a list of communication rounds with a mixing matrix W each. A pass takes every round once. All
builders raise `ValueError` for fewer than one worker or peer. Everything from `_Round` on serves only `base`.
"""

import itertools
import math

import numpy as np
from jaxtyping import Int

from crossover_jax._base.checks import at_least
from crossover_jax.topology.matrices import metropolis
from crossover_jax.topology.pool import Pool


def ring(num_workers: int, directed: bool = False) -> Pool:
    """Build a ring in which each worker averages with both neighbours, or if `directed` with the previous one.

    The weights are 1/3, or 1/2 on a directed ring.

    Two workers simply average. A round on a directed ring leaves cos(π/n) of the disagreement, so it mixes slowly.

    >>> ring(4, directed=True).receive_from
    array([[[3, 0, 1, 2]]])
    """
    at_least(1, num_workers=num_workers)
    # Two workers are each other's left and right neighbour: [1, -1] would weigh that one peer twice, 2/3 to 1/3.
    return _circulant(num_workers, [[1]] if directed or num_workers == 2 else [[1, -1]])


def torus(num_workers: int) -> Pool:
    """Build a grid that wraps around, as square as possible, with equal weights for a worker and its neighbours.

    Workers are numbered row by row. Raises `ValueError` for a prime number above 3, whose only grid is a ring.

    >>> torus(9).matrix(0)[4]
    array([0. , 0.2, 0. , 0.2, 0.2, 0.2, 0. , 0.2, 0. ])
    """
    at_least(1, num_workers=num_workers)
    rows = max(size for size in range(1, math.isqrt(num_workers) + 1) if num_workers % size == 0)
    if rows == 1 and num_workers > 3:
        raise ValueError(
            f"`num_workers` of a torus must be rows times columns, got the prime {num_workers}: use a ring."
        )
    grid = np.arange(num_workers).reshape(rows, -1)
    # If a side has length 2, both neighbours along it are the same worker, so it needs only one shift.
    shifts = [(shift, side) for side, size in enumerate(grid.shape) for shift in (1, -1)[: size - 1]] or [(0, 0)]
    receive_from = np.stack([np.roll(grid, shift, side).ravel() for shift, side in shifts])
    return Pool.from_peers(receive_from[None], 1 / (len(shifts) + 1))


def star(num_workers: int) -> Pool:
    """Build a star in which worker 0 exchanges with all others, with weights 1/n.

    So it sends n − 1 messages, and each other worker one.

    >>> star(4).matrix(0)[1]
    array([0.25, 0.75, 0.  , 0.  ])
    """
    at_least(1, num_workers=num_workers)
    is_hub = np.arange(num_workers) == 0
    return Pool.from_matrix(metropolis(is_hub[:, None] != is_hub))


def exponential(num_workers: int, peers: int = 1) -> Pool:
    """Build the exponential graph: in round `p` everyone sends `j * (peers + 1)**p` workers ahead, j = 1..peers.

    All weights are `1 / (peers + 1)`, and each hop (peers + 1)**p below `num_workers` is a round. With 1 or 3 peers, a
    pass averages exactly if `num_workers` is a power of two. Hops to the same worker are sent once, with added weights.
    Reference: Assran et al., Stochastic Gradient Push, arXiv:1811.10792; Ying et al., Exponential Graph is Provably
    Efficient for Decentralized Deep Training, arXiv:2110.13363 (exactness).

    >>> pool = exponential(4)
    >>> (pool.matrix(1) @ pool.matrix(0) == np.full((4, 4), 1 / 4)).all()
    np.True_
    """
    at_least(1, num_workers=num_workers, peers=peers)
    strides = itertools.takewhile(lambda hop: hop < num_workers, ((peers + 1) ** p for p in itertools.count()))
    return _circulant(num_workers, [[j * stride for j in range(1, peers + 1)] for stride in strides])


def strided(num_workers: int, peers: int) -> Pool:
    """Build an exponential graph whose strides wrap around, so that a segment may begin at any round (`rotate`).

    Hops are taken modulo n − 1, which rotates their digits, so the last round has as many new peers as the first. If
    `peers` + 1 and n − 1 share a divisor, this is `exponential`. Raises `ValueError` for more peers than other workers.

    >>> -strided(8, peers=3).receive_from[..., 0] % 8
    array([[1, 2, 3],
           [4, 1, 5],
           [2, 4, 6]])
    """
    at_least(1, peers=peers)
    if peers >= num_workers:
        raise ValueError(f"`peers` must be below `num_workers` = {num_workers}, got {peers}: take fewer.")
    modulus = num_workers - 1
    if math.gcd(peers + 1, modulus) > 1:
        return exponential(num_workers, peers)
    strides = dict.fromkeys(pow(peers + 1, p, modulus) for p in range(modulus.bit_length()))
    hops = [[j * stride % modulus or modulus for j in range(1, peers + 1)] for stride in strides]
    return _circulant(num_workers, hops)


def hypercube(num_workers: int) -> Pool:
    """Build a hypercube: in round `p`, workers that differ in bit `p` average in pairs. One pass averages exactly.

    Raises `ValueError` unless `num_workers` is a power of two; `base` does the same for any number.

    >>> hypercube(4).receive_from[:, 0]
    array([[1, 0, 3, 2],
           [2, 3, 0, 1]])
    """
    at_least(1, num_workers=num_workers)
    if num_workers & (num_workers - 1):
        raise ValueError(f"`num_workers` must be a power of two, got {num_workers}; `base` takes any number.")
    return base(num_workers)


def complete(num_workers: int) -> Pool:
    """Build the complete graph with weights 1/n: the exact average in one round of n − 1 messages per worker.

    >>> complete(3).num_peers
    2
    """
    at_least(1, num_workers=num_workers)
    return _circulant(num_workers, [list(range(1, num_workers))])


def base(num_workers: int, peers: int = 1) -> Pool:
    """Build the Base-(k+1) graph, which averages any number of workers exactly, with up to k = `peers` peers each.

    At most 2·log_{k+1}(n) + 2 rounds; every W is symmetric. A worker without a partner in a round sends nothing.
    Reference: Takezawa et al., Beyond Exponential Graph, arXiv:2305.11420, Algorithm 3.

    >>> pool = base(5)
    >>> state = np.arange(5.0)
    >>> for p in range(pool.num_rounds):
    ...     state = pool.apply(p, state)
    >>> state
    array([2., 2., 2., 2., 2.])
    """
    at_least(1, num_workers=num_workers, peers=peers)
    factors, rest = _factorize(num_workers, peers + 1)
    rounds = _simple_base(num_workers, peers)
    # Where n = rest · (small factors), averaging in groups of `rest` workers and then across the groups is exact too,
    # and often shorter: 6 workers take 4 rounds in groups and 5 as one.
    if 1 < rest < num_workers:
        inside = [round_.in_groups(num_workers // rest) for round_ in _simple_base(rest, peers)]
        across = _hyper_hypercube(num_workers, [rest, *factors], peers, first=1)
        rounds = min(rounds, inside + across, key=len)
    return Pool.from_peers(np.stack([r.receive_from for r in rounds]), np.stack([r.share for r in rounds]))


def _circulant(num_workers: int, hops: list[list[int]]) -> Pool:
    """Build a topology of cyclic shifts: in round `p` everyone sends `hops[p][k]` workers ahead.

    All hops have equal weights, and equal hops are one message.
    """
    hop = np.array(hops if num_workers > 1 else [[0]]) % num_workers
    # With few workers, several hops can reach the same one, which would get the same message several times. So the
    # first of these hops takes the weight of all, and the others become a hop to the worker itself: no message.
    same = hop[:, :, None] == hop[:, None, :]
    sends = (same.argmax(-1) == np.arange(hop.shape[1])) & (hop > 0)
    share = np.where(sends, same.sum(-1) / (hop.shape[1] + 1), 0.0)
    return Pool.from_peers((np.arange(num_workers) - (hop * sends)[..., None]) % num_workers, share[..., None])


class _Round:
    """A mutable gossip round. It starts without links, which are then added for disjoint sets of workers."""

    def __init__(self, num_workers: int, peers: int):
        self.receive_from = np.tile(np.arange(num_workers), (peers, 1))
        self.share = np.zeros((peers, num_workers))

    def average(self, workers: Int[np.ndarray, "workers"], factors: list[int], j: int) -> None:
        """Connect the workers that differ only in digit `j mod len(factors)` of their mixed-radix numbers."""
        if not factors:
            return
        # There are as many rounds as the largest block needs. A smaller block averages again, which changes nothing.
        j %= len(factors)
        size = factors[j]
        cliques = workers.reshape(-1, size, math.prod(factors[:j])).swapaxes(1, 2).reshape(-1, size)
        # In a clique, each worker receives from all others. That takes size − 1 permutations, the clique's rotations.
        for shift in range(1, size):
            self.receive_from[shift - 1, cliques] = np.roll(cliques, shift, axis=1)
            self.share[shift - 1, cliques] = 1 / size

    def in_groups(self, groups: int) -> "_Round":
        """Repeat this round's links in each of several consecutive groups of workers."""
        peers, size = self.share.shape
        copy = _Round(groups * size, peers)
        first = np.repeat(np.arange(groups), size) * size
        # Groups are ranges of workers, so each group gets the same round with shifted numbers.
        copy.receive_from, copy.share = np.tile(self.receive_from, groups) + first, np.tile(self.share, groups)
        return copy


def _factorize(number: int, largest: int) -> tuple[list[int], int]:
    """Return the factors of `number` from 2 to `largest`, in ascending order, and the quotient that remains."""
    factors = []
    # Each factor costs a round, so prefer large ones: with five peers, 6 takes one round where 2 · 3 would take two.
    for factor in range(largest, 1, -1):
        while number % factor == 0:
            factors.append(factor)
            number //= factor
    return factors[::-1], number


def _hyper_hypercube(num_workers: int, factors: list[int], peers: int, *, first: int = 0) -> list[_Round]:
    """Build one round per factor of n, in which cliques of that size average (Takezawa et al., Algorithm 1).

    A clique's workers differ in that factor's digit. The factors before `first` are skipped.
    """
    rounds = [_Round(num_workers, peers) for _ in range(first, max(1, len(factors)))]
    for j, round_ in enumerate(rounds, start=first):
        round_.average(np.arange(num_workers), factors, j)
    return rounds


def _split_into_blocks(workers: Int[np.ndarray, "workers"], base: int) -> list[Int[np.ndarray, "parts size"]]:
    """Split the workers into one block for each nonzero digit of their count in this base, largest first.

    The digit d at position k gives a block of d parts with base**k workers each.
    """
    blocks, size = [], 1
    # Split off the smallest block first. The number of remaining workers is then a multiple of the next power.
    while workers.size:
        parts = workers.size // size % base
        workers, block = np.split(workers, [workers.size - parts * size])
        if parts:
            blocks.append(block.reshape(parts, size))
        size *= base
    return blocks[::-1]


def _simple_base(num_workers: int, peers: int) -> list[_Round]:
    """Build the rounds of the Simple Base-(k+1) graph (Takezawa et al., Algorithm 2).

    The workers are split into blocks of equal parts (`_split_into_blocks`). Each block averages internally, then
    exchanges with all later blocks, and finally averages within each of its parts.
    """
    factors, rest = _factorize(num_workers, peers + 1)
    if rest == 1:  # n has only small factors, so one round per factor averages exactly
        return _hyper_hypercube(num_workers, factors, peers)
    blocks = _split_into_blocks(np.arange(num_workers), peers + 1)
    block_factors = [_factorize(block.size, peers + 1)[0] for block in blocks]
    part_factors = [
        _factorize(block.shape[1], peers + 1)[0] or factors
        for block, factors in zip(blocks, block_factors, strict=True)
    ]
    # First, every block averages by itself.
    first_phase = [_Round(num_workers, peers) for _ in block_factors[0]]
    for j, round_ in enumerate(first_phase):
        for block, factors in zip(blocks, block_factors, strict=True):
            round_.average(block.ravel(), factors, j)
    # Then one block after another exchanges with all later workers. After that, the later workers' mean equals the
    # global mean, and so does the mean of each part of the block. So the block only needs to average within its parts,
    # which it does during the following rounds.
    second_phase = [_Round(num_workers, peers) for _ in range(len(part_factors[0]) + 1)]
    for m, round_ in enumerate(second_phase):
        for l, block in enumerate(blocks):
            if m == l < len(blocks) - 1:
                _pass_down(round_, block, np.arange(block[-1, -1] + 1, num_workers))
            elif m > l:
                round_.average(block.ravel(), part_factors[l], m - l - 1)
    return first_phase + second_phase


def _pass_down(round_: _Round, block: Int[np.ndarray, "parts size"], later: Int[np.ndarray, "later"]) -> None:
    """Link each `later` worker with one worker of each part of a block, so that it gets the average of both groups."""
    # All workers of the block hold the block's average. A later worker weights that by the block's fraction of both
    # groups, split equally among the parts. Each part has enough partners, since its size is a higher power of the
    # base.
    weight = block.size / (block.size + len(later)) / len(block)
    for k, part in enumerate(block):
        partners = part[: len(later)]
        round_.receive_from[k, later], round_.receive_from[k, partners] = partners, later
        round_.share[k, later] = round_.share[k, partners] = weight
