"""Builds mixing matrices from graphs, and checks that they bring the workers to their mean."""

import functools

import numpy as np
from jaxtyping import Bool, Float, Int
from numpy.typing import ArrayLike

MAX_WORKERS = 4096  # the matrix is dense
MAX_PEERS = 256  # each is a permute in the compiled step
ROUNDING = 1e-5  # the tolerance for a sum of weights that were saved in float32, or with six digits
MAX_SINKHORN_STEPS = 1000  # the most Sinkhorn iterations that restore the sums of rounded weights


def metropolis(adjacency: ArrayLike) -> Float[np.ndarray, "workers workers"]:
    """Compute the mixing matrix of an undirected graph: W[i, j] = 1 / (1 + the larger degree of i and j) per link.

    Each worker keeps what is left to 1, so W is symmetric and doubly stochastic. Any entry of `adjacency` but 0 is a
    link, and its diagonal does not count. Raises `ValueError` for a link that has only one direction.

    >>> metropolis([[0, 1, 0], [1, 0, 1], [0, 1, 0]]).round(2)
    array([[0.67, 0.33, 0.  ],
           [0.33, 0.33, 0.33],
           [0.  , 0.33, 0.67]])
    """
    links = _as_square_matrix("adjacency", adjacency, ranks=(2,)) != 0
    np.fill_diagonal(links, False)
    for i, j in np.argwhere(links & ~links.T)[:1]:
        raise ValueError(
            f"an adjacency matrix must be symmetric, got a link at [{i}, {j}] and none at [{j}, {i}]: give a directed "
            "graph as a mixing matrix, whose rows and columns sum to 1."
        )
    degree = links.sum(1)
    weights = links / (1 + np.maximum.outer(degree, degree))
    return weights + np.diag(1 - weights.sum(1))


def as_rounds(matrix: ArrayLike) -> Float[np.ndarray, "pool workers workers"]:
    """Validate one or several mixing matrices, stack them, and correct row sums that miss 1 only by rounding."""
    rounds = _as_square_matrix("matrix", matrix, ranks=(2, 3))
    rounds = rounds.reshape(-1, *rounds.shape[-2:])
    diagonal = np.arange(rounds.shape[1])
    rounds[(rounds < 0) & (rounds > -1e-12)] = 0  # float64's rounding error in 1 minus the other weights
    for p, i, j in np.argwhere(~np.isfinite(rounds) | (rounds < 0))[:1]:
        raise ValueError(f"weights must be finite and not negative, got {rounds[p, i, j]} in row {i}, column {j}.")
    for weights in rounds:
        # Make the rows sum to exactly 1. Otherwise every step would rescale the model.
        if np.abs(weights.sum(1) - 1).max() <= ROUNDING:
            weights[diagonal, diagonal] = 0
            weights /= np.maximum(weights.sum(1, keepdims=True), 1)
            self_weights = 1 - weights.sum(1)
            weights[diagonal, diagonal] = np.where(self_weights > 1e-12, self_weights, 0)
    return rounds


def estimate_rounding(weights: np.ndarray) -> float:
    """Estimate the rounding error of weights that were saved with two to six significant digits; else return 0.

    >>> estimate_rounding(np.array([0.333, 0.0833, 0.5])), estimate_rounding(np.array([1 / 3]))
    (0.0005, 0.0)
    """
    positive = weights[weights > 1e-12]
    mantissas = positive / 10 ** np.floor(np.log10(positive))
    for digits in range(2, 7):
        if np.allclose(mantissas.round(digits - 1), mantissas, rtol=1e-7, atol=0):  # they may have been float32
            return 0.5 / 10**digits
    return 0.0


def restore_sums(weights: Float[np.ndarray, "workers workers"]) -> Float[np.ndarray, "workers workers"]:
    """Rescale a mixing matrix whose weights were rounded, so that its columns, and if possible its rows, sum to 1.

    A matrix whose sums are off by more than rounding is returned unchanged. Scaling adds no link, and a symmetric
    matrix stays symmetric.

    >>> restore_sums(np.full((3, 3), 0.33))[0].round(6)
    array([0.333333, 0.333333, 0.333333])
    """
    if np.abs(weights.sum(0) - 1).max() <= ROUNDING:
        return weights
    error = estimate_rounding(weights) * (weights > 0)
    columns_fit, rows_fit = ((np.abs(weights.sum(axis) - 1) <= error.sum(axis) + ROUNDING).all() for axis in (0, 1))
    if not columns_fit:
        return weights
    if not rows_fit:  # weights for push-sum
        return weights / weights.sum(0)
    rows, columns = np.nonzero(weights)
    links = weights[rows, columns]
    for _ in range(MAX_SINKHORN_STEPS):  # Sinkhorn's iteration, on rows and columns at once
        row_sums, column_sums = np.bincount(rows, links), np.bincount(columns, links)
        sum_error = max(np.abs(row_sums - 1).max(), np.abs(column_sums - 1).max())
        if sum_error < 1e-14:
            break
        links = links / np.sqrt(row_sums[rows] * column_sums[columns])
    if sum_error > 1e-7 or np.abs(links - weights[rows, columns]).max() > error.sum(1).max():
        return weights
    scaled = np.zeros_like(weights)
    scaled[rows, columns] = links
    return scaled


def require_consensus(rounds: Float[np.ndarray, "pool workers workers"]) -> None:
    """Raise `ValueError` unless the mixing matrices, applied in turn, bring all workers to their mean."""
    sums = rounds.sum(1)
    for p, j in np.argwhere(np.abs(sums - 1) > ROUNDING)[:1]:
        advice = "for a graph, take the weights of `topology.metropolis`, or save its edge list"
        if np.abs(sums - 1).max() < 0.02:
            advice = "if the weights were rounded, save them with more digits"
        raise ValueError(
            f"the weights lose the workers' mean: each column must sum to 1, got {sums[p, j]:.6g} for column {j}"
            f"{f' of matrix {p}' if len(rounds) > 1 else ''}; {advice}."
        )
    # Find whose values reach whom through the product of all rounds. The union of their links would not do, since a
    # later round may undo what an earlier one sent.
    links = rounds > ROUNDING  # smaller weights may be rounding errors, and mix next to nothing
    hears = functools.reduce(lambda heard, later: later.astype(np.float32) @ heard > 0, links)
    graph = "the graph" if len(rounds) == 1 else f"the product of the {len(rounds)} rounds"
    if (links != (rounds > 0)).any():
        graph += f", without weights below {ROUNDING:g},"
    hops = _hops_from_first(hears)
    for distance, fault in ((hops, "nothing of worker 0 reaches"), (_hops_from_first(hears.T), "worker 0 never hears")):
        if unreached := np.flatnonzero(distance < 0).tolist():
            listed = ", ".join(map(str, unreached[:8])) + (
                f" and {len(unreached) - 8} more" if len(unreached) > 8 else ""
            )
            raise ValueError(
                f"{graph} is disconnected: {fault} worker{'s' * (len(unreached) > 1)} {listed}, so they never agree. "
                f"Add a link between the parts{', or let workers keep a share of their own' * (len(rounds) > 1)}."
            )
    receivers, senders = np.nonzero(hears)
    if (period := np.gcd.reduce(hops[senders] + 1 - hops[receivers])) > 1:
        raise ValueError(
            f"{graph} is periodic: values come back every {period * len(rounds)} rounds, and workers never agree. Let "
            "workers keep a share of their own, as in (W + I) / 2."
        )


def _hops_from_first(hears: Bool[np.ndarray, "workers workers"]) -> Int[np.ndarray, "workers"]:
    """Return each worker's distance from worker 0 in a directed graph, or −1 if it is unreachable."""
    hops = np.full(len(hears), -1)
    reached = np.arange(len(hears)) == 0
    while reached.any():
        hops[reached] = hops.max() + 1
        reached = hears[:, reached].any(1) & (hops < 0)
    return hops


def _as_square_matrix(name: str, values: ArrayLike, ranks: tuple[int, ...]) -> np.ndarray:
    """Convert values to square float64 matrices. Raises `ValueError` for another shape or dtype."""
    array = np.asarray(values)
    if array.dtype.kind not in "biufV" or array.dtype.names:  # bfloat16 is of the kind V
        raise ValueError(
            f"`{name}` must be a dense array of real numbers, got {type(values).__name__} of {array.dtype}: convert a "
            "graph by `networkx.to_numpy_array`, and a sparse matrix by `toarray`."
        )
    if array.ndim not in ranks or array.shape[-1] != array.shape[-2] or not array.size:
        raise ValueError(f"`{name}` must have a row and a column for each worker, got the shape {array.shape}.")
    if array.shape[-1] > MAX_WORKERS:
        raise ValueError(f"`{name}` must be for at most {MAX_WORKERS} workers, got {array.shape[-1]}.")
    return array.astype(np.float64)
