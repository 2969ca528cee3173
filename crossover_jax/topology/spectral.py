"""Computes how fast a pool mixes, and how many messages that takes.

A pool is a gossip topology for n workers, and W is the mixing matrix of one of its rounds. The disagreement of the
workers' values x is their deviation from the mean, (I − J) x with J = 11ᵀ/n.

There are three methods, so that 16,384 workers work as well as 8: a Fourier transform if all rounds are cyclic shifts
(`modes`), dense matrices for few workers, and otherwise matrix-free iteration or sampling.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import numpy as np
from jaxtyping import Complex, Float, Int

from crossover_jax.topology.pool import Pool

Rounds = Iterable[int | np.integer]
_MAX_DENSE_WORKERS = 128  # up to this many workers, dense matrices are faster than matrix-free methods


class Contraction(NamedTuple):
    """Share of the squared disagreement that one round leaves.

    >>> from crossover_jax.topology import ring
    >>> round(contraction(ring(4, directed=True)).worst, 3)
    0.5
    """

    worst: float
    mean: float


class Messages(NamedTuple):
    """Messages sent per round: by each worker, out of each host, out of each slice.

    >>> from crossover_jax.topology import ring
    >>> messages(ring(8), hosts=2).host
    array([[2, 2]])
    """

    worker: Int[np.ndarray, "pool workers"]
    host: Int[np.ndarray, "pool hosts"]
    slice: Int[np.ndarray, "pool slices"]


def contraction(pool: Pool) -> Contraction:
    """Compute the share of the workers' squared disagreement that a random round leaves: E|(I−J)Wd|² / |d|².

    `worst` is the largest over all directions d of disagreement, `mean` their average (0 for one worker). With k peers
    of equal weight the mean is `ideal_contraction`, so `worst` cannot be smaller than that.
    Reference: Boyd et al., Randomized Gossip Algorithms, IEEE Trans. Inf. Theory 52(6), 2006: λ₂ of E[WᵀW].

    >>> from crossover_jax.topology import ring
    >>> np.round(contraction(ring(4, directed=True)), 3)
    array([0.5  , 0.333])
    """
    if pool.num_workers == 1:
        return Contraction(0.0, 0.0)
    if (eigenvalues := modes(pool)) is not None:
        squares = (np.abs(eigenvalues[:, 1:]) ** 2).mean(0)
        return Contraction(float(squares.max()), float(squares.mean()))
    # Stacking all rounds gives a tall matrix A with |A d|² = Σ_p |W_p d|². The worst contraction is the square of A's
    # largest singular value, divided by the number of rounds. This avoids forming the dense matrix E[WᵀW].
    transposed, rounds = pool.transpose(), range(pool.num_rounds)
    singular_value = _largest_singular_value(
        lambda x: np.stack([_subtract_mean(pool.apply(p, x)) for p in rounds]),
        lambda y: _subtract_mean(np.sum([transposed.apply(p, y[p]) for p in rounds], axis=0)),
        pool.num_workers,
    )
    squares = [_squared_disagreement(pool, transposed, p) for p in rounds]
    return Contraction(float(singular_value**2 / len(rounds)), float(np.mean(squares) / (pool.num_workers - 1)))


def ideal_contraction(num_workers: int, peers: int = 1) -> float:
    """Return the share of squared disagreement that a round leaves if all workers are met equally often.

    It is (n/(k+1) − 1) / (n − 1) in every direction, with k = `peers`.

    >>> round(ideal_contraction(64), 3)
    0.492
    """
    return max(0.0, num_workers / (peers + 1) - 1) / max(1, num_workers - 1)


def product(pool: Pool, rounds: Rounds) -> Float[np.ndarray, "workers workers"]:
    """Multiply the mixing matrices of `rounds`, such as a column of a table: the last W times … times the first.

    Rounds of −1 change nothing. The result is a dense matrix: for thousands of workers use `decay`.

    >>> from crossover_jax.topology import exponential
    >>> product(exponential(4), [0, 1])[0]
    array([0.25, 0.25, 0.25, 0.25])
    """
    return _apply_rounds(pool, rounds, np.eye(pool.num_workers))


def decay(pool: Pool, rounds: Rounds) -> Iterator[float]:
    """Yield, after each of `rounds`, the largest share of the workers' disagreement left: |(I−J) W…W (I−J)|₂.

    For doubly stochastic rounds this is the second singular value of the product. Rounds of −1 send nothing.

    >>> from crossover_jax.topology import exponential
    >>> [round(left, 3) for left in decay(exponential(8), [0, 1, 2])]
    [0.924, 0.653, 0.0]
    """
    if (eigenvalues := modes(pool)) is not None:
        remaining = np.ones(pool.num_workers - 1)
        for p in rounds:
            remaining = remaining if p < 0 else remaining * np.abs(eigenvalues[p, 1:])
            yield float(remaining.max(initial=0.0))  # one worker has no modes of disagreement
    elif pool.num_workers <= _MAX_DENSE_WORKERS:
        state = _subtract_mean(np.eye(pool.num_workers))
        for p in rounds:
            state = _apply_rounds(pool, [p], state)
            yield float(np.linalg.norm(_subtract_mean(state), ord=2))
    else:
        transposed, rounds_so_far = pool.transpose(), []
        for p in rounds:
            rounds_so_far.append(p)
            yield _largest_singular_value(
                lambda x: _subtract_mean(_apply_rounds(pool, rounds_so_far, x)),
                lambda y: _subtract_mean(_apply_rounds(transposed, rounds_so_far[::-1], y)),
                pool.num_workers,
            )


def rounds_until(pool: Pool, rounds: Rounds, below: float = 0.1) -> int | None:
    """Count the `rounds` until less than the share `below` is left of any disagreement. Returns None if never.

    >>> from crossover_jax.topology import ring
    >>> rounds_until(ring(8, directed=True), [0] * 100)
    30
    """
    return next((t for t, left in enumerate(decay(pool, rounds), start=1) if left < below), None)


def effective_neighbors(pool: Pool, gamma: float = 0.9, *, in_turn: bool = False) -> float:
    """Compute over how many workers a topology effectively averages: from 1 (nothing is sent) to n (exactly).

    In the random walk x <- W (√γ x + noise), with white noise of unit variance,

        n_W(γ) = 1/(1−γ) / (1/n Σ_i Var x_i) = n / (1 + (1−γ) Σ_{t≥1} γ^{t−1} E|W_t…W_1 (I−J)|²_F)

    where `gamma` says how long the past matters (1/(1−γ) rounds). The paper has one W; here rounds are drawn uniformly,
    or taken `in_turn`, averaged over the phases. Exact for shifts and up to 128 workers, else sampled to about 1 %.
    Raises `ValueError` for a pool that does not keep agreement and for `gamma` outside [0, 1).
    Reference: Vogels, Hendrikx, Jaggi, Beyond Spectral Gap, arXiv:2206.03093, and the authors' `random_walks.py`.

    >>> from crossover_jax.topology import complete
    >>> round(effective_neighbors(complete(16), gamma=0.5), 9)
    16.0
    """
    if not pool.keeps_agreement:
        raise ValueError("`pool` must keep agreement (rows of every W sum to 1); `pool.transpose()` may.")
    if not 0 <= gamma < 1:
        raise ValueError(f"`gamma` must be in [0, 1), got {gamma}.")
    # Sum the series until its tail is negligible, or until a term repeats. A repeat means that the disagreement no
    # longer falls, as in a disconnected topology, and then the tail is a geometric series.
    total, tail, previous = 0.0, 0.0, np.inf
    for t, disagreement in enumerate(_disagreement_left(pool, in_turn)):
        total += gamma**t * disagreement
        tail = gamma ** (t + 1) * disagreement / (1 - gamma)  # assumes that the disagreement stays constant
        if tail <= 1e-9 * (total + 1) or abs(disagreement - previous) <= 1e-12 * disagreement:
            break
        previous = disagreement
    return float(pool.num_workers / (1 + (1 - gamma) * (total + tail)))


def messages(pool: Pool, hosts: int = 1, slices: int = 1) -> Messages:
    """Count how many messages every worker sends in each round, and how many leave every host and every slice.

    Workers are numbered host by host and slice by slice. As rows are permutations, as many arrive as leave. A message
    with share 0 counts: it is sent. Raises `ValueError` unless `hosts` and `slices` divide the number of workers.

    >>> from crossover_jax.topology import ring
    >>> messages(ring(8, directed=True), hosts=2)
    Messages(worker=array([[1, 1, 1, 1, 1, 1, 1, 1]]), host=array([[1, 1]]), slice=array([[0]]))
    """

    def leaving(name: str, groups: int) -> Int[np.ndarray, "pool groups"]:
        """Count the messages that leave each of `groups` equal groups of workers in each round."""
        if groups < 1 or pool.num_workers % groups:
            raise ValueError(f"`{name}` must divide the number of workers, got {groups} for {pool.num_workers}.")
        group = np.arange(pool.num_workers) * groups // pool.num_workers
        return (group[pool.receive_from] != group).sum(1).reshape(pool.num_rounds, groups, -1).sum(-1)

    return Messages(leaving("num_workers", pool.num_workers), leaving("hosts", hosts), leaving("slices", slices))


def modes(pool: Pool) -> Complex[np.ndarray, "pool workers"] | None:
    """Return the eigenvalues of each round's mixing matrix if all are circulant, else None. Mode 0 is agreement.

    >>> from crossover_jax.topology import ring
    >>> np.abs(modes(ring(4, directed=True))).round(2).tolist()
    [[1.0, 0.71, 0.0, 0.71]]
    """
    # A shift with equal shares is a circulant matrix: the row of worker 0 defines it, and the Fourier transform of that
    # gives its eigenvalues. All rounds then commute, so mixing in any order is a product of numbers, mode by mode.
    everyone = np.arange(pool.num_workers)
    hop = (everyone - pool.receive_from) % pool.num_workers
    if (hop != hop[..., :1]).any() or (pool.share != pool.share[..., :1]).any():
        return None
    kernel = np.zeros((pool.num_rounds, pool.num_workers))
    for p, hops in enumerate(hop[..., 0]):
        np.add.at(kernel[p], np.concatenate([[0], hops]), pool.share[p, :, 0])
    return np.fft.fft(kernel)


def _subtract_mean(x: Float[np.ndarray, "workers *rest"]) -> Float[np.ndarray, "workers *rest"]:
    return x - x.mean(0)


def _squared_disagreement(pool: Pool, back: Pool, p: int) -> float:
    """Compute the squared Frobenius norm |(I−J) W (I−J)|² of round `p`'s centred mixing matrix, without forming it."""
    # |W|² sums over pairs of peers that are the same worker, because their shares add up in one entry. Centring
    # subtracts the squares of row sums and column sums, and adds the square of the total, which was subtracted twice.
    sources = np.concatenate([np.arange(pool.num_workers)[None], pool.receive_from[p]])
    share, ones = pool.share[p], np.ones(pool.num_workers)
    entries = np.einsum("ai,bi,abi->", share, share, sources[:, None] == sources[None])
    rows, columns = pool.apply(p, ones), back.apply(p, ones)
    return entries - (rows @ rows + columns @ columns) / len(ones) + (rows.sum() / len(ones)) ** 2


def _apply_rounds(
    pool: Pool, rounds: Rounds, x: Float[np.ndarray, "workers *rest"]
) -> Float[np.ndarray, "workers *rest"]:
    """Apply the mixing matrices of `rounds` to `x` in sequence, skipping rounds of −1."""
    for p in rounds:
        x = x if p < 0 else pool.apply(p, x)
    return x


def _largest_singular_value(
    forward: Callable[[np.ndarray], np.ndarray], backward: Callable[[np.ndarray], np.ndarray], num_workers: int
) -> float:
    """Compute the largest singular value of a linear map on zero-mean vectors, by Lanczos iteration.

    It runs on backward(forward(·)) from a random start, fully orthogonalised, until the residual is small.
    """
    # Power iteration is too slow: the largest singular values of a well mixing pool lie close together. Lanczos reaches
    # every eigenvalue of a symmetric operator in n − 1 steps, from a start that has a part in all directions.
    steps = min(num_workers - 1, 300)
    start = _subtract_mean(np.random.default_rng(0).standard_normal(num_workers))
    basis = np.zeros((steps + 1, num_workers))
    basis[0] = start / np.linalg.norm(start)
    projected = np.zeros((steps, steps))
    for j in range(steps):
        image = backward(forward(basis[j]))
        for _ in range(2):  # orthogonalize twice: after one pass, rounding errors grow into spurious eigenvalues
            overlap = basis[: j + 1] @ image
            projected[j, : j + 1] += overlap
            image = image - overlap @ basis[: j + 1]
        residual = np.linalg.norm(image)
        if j % 8 == 7 or j == steps - 1 or residual < 1e-14:
            values, vectors = np.linalg.eigh(projected[: j + 1, : j + 1])
            # The error of the eigenvalue is the square of this, divided by the gap to the next one.
            if residual * abs(vectors[-1, -1]) <= 1e-4 * values[-1] or residual < 1e-14:
                break
        basis[j + 1] = image / residual
    return float(np.linalg.norm(forward(vectors[:, -1] @ basis[: j + 1])))


def _disagreement_left(pool: Pool, in_turn: bool) -> Iterator[float]:
    """Yield the workers' expected squared disagreement E|W_t…W_1 (I−J)|²_F after t = 1, 2, … rounds.

    Rounds are drawn uniformly, or taken in turn from a uniform phase.
    """
    eigenvalues = modes(pool)
    if eigenvalues is not None:
        return _disagreement_by_modes(eigenvalues, in_turn)
    if pool.num_workers > _MAX_DENSE_WORKERS:
        return _sample_disagreement_left(pool, in_turn)
    return _disagreement_by_matrices(pool, in_turn)


def _disagreement_by_matrices(pool: Pool, in_turn: bool) -> Iterator[float]:
    """Yield the expected squared disagreement after 1, 2, … rounds, from dense matrices."""
    back, projector = pool.transpose(), _subtract_mean(np.eye(pool.num_workers))
    # gram[p] is E (W_t…W_1)ᵀ(W_t…W_1) for sequences that start with round p. It equals W_pᵀ G W_p, where G is the Gram
    # matrix of the following rounds.
    gram = np.array([np.eye(pool.num_workers)] * pool.num_rounds)
    while True:
        gram = np.stack([back.apply(p, back.apply(p, after).T) for p, after in enumerate(_following(gram, in_turn))])
        yield float(np.sum(gram * projector) / pool.num_rounds)


def _disagreement_by_modes(eigenvalues: np.ndarray, in_turn: bool) -> Iterator[float]:
    """Yield the same for cyclic shifts, whose Gram matrices are diagonal in the Fourier basis."""
    gains = np.abs(eigenvalues[:, 1:]) ** 2
    gram = np.ones_like(gains)
    while True:
        gram = gains * _following(gram, in_turn)
        yield float(np.sum(gram) / len(gains))


def _following(gram: np.ndarray, in_turn: bool) -> np.ndarray:
    """Return, for each round, the expected Gram matrix of the rounds that follow it."""
    return np.roll(gram, -1, axis=0) if in_turn else np.broadcast_to(gram.mean(0), gram.shape)


def _sample_disagreement_left(pool: Pool, in_turn: bool, probes: int = 64) -> Iterator[float]:
    """Estimate the workers' squared disagreement after 1, 2, … rounds, by mixing random vectors."""
    # E|M (I−J)|²_F is the expected squared norm of M times centred white noise. Each probe starts at a random round.
    rng = np.random.default_rng(0)
    states = [_subtract_mean(x) for x in rng.standard_normal((probes, pool.num_workers))]
    scale = (pool.num_workers - 1) / sum(x @ x for x in states)
    phase = rng.integers(pool.num_rounds, size=probes)
    while True:
        states = [pool.apply(p, x) for p, x in zip(phase, states, strict=True)]
        yield float(scale * sum(x @ x for x in states))
        phase = (phase + 1) % pool.num_rounds if in_turn else rng.integers(pool.num_rounds, size=probes)
