"""Defines `Pool`, the data structure of a gossip topology: who receives from whom, and with which weight."""

import dataclasses

import numpy as np
from jaxtyping import Float, Int
from numpy.typing import ArrayLike

from crossover_jax.topology.matrices import MAX_PEERS, as_rounds, require_consensus, restore_sums
from crossover_jax.topology.permutations import split_into_permutations


@dataclasses.dataclass(frozen=True, eq=False)
class Pool:
    """A gossip topology: a list of rounds, each one or more permutations of the workers with mixing weights.

    In round `p`, worker `i` takes

        x_i <- share[p, 0, i] * x_i + sum_k share[p, 1 + k, i] * x_j,   j = receive_from[p, k, i]

    Every row `receive_from[p, k]` is a permutation, so one message leaves and one reaches each worker per peer:
    the load balance of Crossover-SGD (arXiv:2012.15198, Algorithm 2) is a property of the type. A fixed point
    `receive_from[p, k, i] == i` is no message. Raises `ValueError` for rows that are not permutations, for shapes
    that do not agree and for negative shares.

    >>> pool = Pool(np.array([[[1, 2, 0]]]), np.full((1, 2, 3), 0.5))
    >>> pool.matrix(0)
    array([[0.5, 0.5, 0. ],
           [0. , 0.5, 0.5],
           [0.5, 0. , 0.5]])
    """

    receive_from: Int[np.ndarray, "pool peers workers"]
    share: Float[np.ndarray, "pool peers_and_self workers"]

    def __post_init__(self):
        rounds, peers, workers = self.receive_from.shape
        shape = (rounds, peers + 1, workers)
        if self.share.shape != shape:
            raise ValueError(f"`share` must have shape {shape} (rounds, 1 + peers, workers), got {self.share.shape}.")
        wrong = (np.sort(self.receive_from, axis=-1) != np.arange(workers)).any(-1)
        if wrong.any():
            p, k = np.argwhere(wrong)[0]
            raise ValueError(
                f"`receive_from` must hold permutations of 0..{workers - 1}, "
                f"got {self.receive_from[p, k].tolist()} for round {p}, peer {k}."
            )
        if not (np.isfinite(self.share).all() and (self.share >= 0).all()):
            raise ValueError(f"`share` must be finite and not negative, got a minimum of {self.share.min()}.")

    @classmethod
    def from_peers(
        cls,
        receive_from: Int[np.ndarray, "pool peers workers"],
        share: float | Float[np.ndarray, "pool peers #workers"],
    ) -> "Pool":
        """Build a pool in which every worker gives the weight `share` to each peer, and the rest to itself.

        >>> Pool.from_peers(np.array([[[1, 0]]]), 0.25).share
        array([[[0.75, 0.75],
                [0.25, 0.25]]])
        """
        peer_shares = np.broadcast_to(share, receive_from.shape)
        return cls(receive_from, np.concatenate([1 - peer_shares.sum(1, keepdims=True), peer_shares], axis=1))

    @classmethod
    def from_matrix(cls, matrix: ArrayLike, *, strict: bool = True) -> "Pool":
        """Build a pool from a mixing matrix W, with as few permutes as the busiest worker needs: x <- W x.

        Row i of `matrix` holds the weights that worker i gives to each worker. A stack `[rounds, workers, workers]`
        makes a graph that varies in time. For an adjacency matrix, pass `metropolis(adjacency)`. A weight of 0 sends
        nothing, unless a worker of a directed graph sends and receives unequally many messages.

        Raises `ValueError` for negative weights, and for more than 4096 workers or 256 peers of one worker. If
        `strict`, also for columns that do not sum to 1, which lose the mean, and for rounds after which, taken in turn,
        workers never agree. Weights that miss those sums only by rounding, as 0.33 does, are scaled to them.

        >>> pool = Pool.from_matrix([[0.75, 0.25, 0], [0.25, 0.5, 0.25], [0, 0.25, 0.75]])
        >>> pool.num_peers, pool.apply(0, np.array([4.0, 0.0, 8.0]))
        (2, array([3., 3., 6.]))
        """
        rounds = as_rounds(matrix)
        if strict:
            rounds = np.stack([restore_sums(weights) for weights in rounds])
            require_consensus(rounds)
        workers = np.arange(rounds.shape[1])
        is_link = (rounds > 0) & (workers[:, None] != workers)
        num_peers = int(max(is_link.sum(1).max(), is_link.sum(2).max(), 1))
        if num_peers > MAX_PEERS:
            raise ValueError(f"a worker must have at most {MAX_PEERS} peers, got {num_peers}: use a sparser graph.")
        receive_from = np.stack([split_into_permutations(links, num_peers) for links in is_link])
        share = np.empty((len(rounds), 1 + num_peers, len(workers)))
        for p, unassigned in enumerate(rounds):
            for k, sources in enumerate([workers, *receive_from[p]]):
                share[p, k] = unassigned[workers, sources]
                unassigned[workers, sources] = 0  # if this link occurs again, it is a dummy message with weight 0
        return cls(receive_from, share)

    @property
    def num_rounds(self) -> int:
        return self.receive_from.shape[0]

    @property
    def num_peers(self) -> int:
        return self.receive_from.shape[1]

    @property
    def num_workers(self) -> int:
        return self.receive_from.shape[2]

    def matrix(self, p: int | np.integer) -> Float[np.ndarray, "workers workers"]:
        """Return the mixing matrix W of round `p`: row `i` holds the weights that worker `i` gives to each worker."""
        mixing = np.diag(self.share[p, 0]).astype(np.float64)
        for k, sources in enumerate(self.receive_from[p]):
            # Two peers may be the same worker: their shares add up, which an assignment would not do.
            np.add.at(mixing, (np.arange(self.num_workers), sources), self.share[p, 1 + k])
        return mixing

    def apply(self, p: int | np.integer, x: Float[np.ndarray, "workers *rest"]) -> Float[np.ndarray, "workers *rest"]:
        """Compute `matrix(p) @ x` on the host without forming the matrix, in time linear in the number of workers."""
        share = self.share[p].reshape(self.share.shape[1:] + (1,) * (x.ndim - 1))
        return share[0] * x + sum(share[1 + k] * x[sources] for k, sources in enumerate(self.receive_from[p]))

    def with_peers(self, peers: int) -> "Pool":
        """Merge the permutations of rounds p, p + 1, ... into round p, for `peers` peers with equal weights.

        It has no new permutation, so it keeps the load balance, and any symmetry between hosts or slices.
        Raises `ValueError` unless this pool has one peer with a share of ½, and at least `peers` rounds.

        >>> Pool.from_peers(np.array([[[1, 2, 0]], [[2, 0, 1]]]), 0.5).with_peers(2).apply(0, np.arange(3.0))
        array([1., 1., 1.])
        """
        if self.num_peers > 1 or (self.share != 0.5).any():
            raise ValueError(f"`peers` cannot be combined with a pool of its own peers or shares, got {peers}.")
        if not 1 <= peers <= self.num_rounds:
            raise ValueError(
                f"`peers` must be from 1 to the {self.num_rounds} rounds of the pool, got {peers}: take fewer peers, "
                "or a larger pool and more segments."
            )
        permutations = [np.roll(self.receive_from, -k, axis=0) for k in range(peers)]
        return Pool.from_peers(np.concatenate(permutations, axis=1), 1 / (peers + 1))

    def transpose(self) -> "Pool":
        """Return the pool with transposed mixing matrices, in which every link is reversed."""
        # If j sent to i, then j now receives from i with the same weight. So invert each permutation.
        backward = np.argsort(self.receive_from, axis=-1)
        pushed = np.take_along_axis(self.share[:, 1:], backward, axis=-1)
        return Pool(backward, np.concatenate([self.share[:, :1], pushed], axis=1))

    @property
    def keeps_agreement(self) -> bool:
        """Whether the rows of every mixing matrix sum to 1, so that workers that agree keep agreeing."""
        return bool(np.allclose(self.share.sum(1), 1.0, rtol=0, atol=1e-6))

    @property
    def keeps_mass(self) -> bool:
        """Whether the columns of every mixing matrix sum to 1, so that the average over workers is kept."""
        return self.transpose().keeps_agreement


def check_pool(pool: object) -> None:
    """Raise `ValueError` for anything but a `Pool`."""
    if not isinstance(pool, Pool):
        raise ValueError(
            f"`pool` must be a `Pool`, as `topology.ring(8)`, got {type(pool).__name__}: make one of a mixing matrix "
            "by `topology.Pool.from_matrix(W)`."
        )
