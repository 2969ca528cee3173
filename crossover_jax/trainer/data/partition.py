"""Non-IID workers: each has a fixed share of the training examples, chosen by their labels.

Shares are equally large, up to one example. So an epoch is one pass for every worker, and the mean of the workers'
losses is the loss on all data.
"""

import functools
import hashlib

import numpy as np
from jaxtyping import Int

# Tags in the RNG keys, which separate these random numbers from others with the same seed.
SHARES_SALT, ORDER_SALT = 101, 102


class Partition:
    """The examples of each worker, and the order in which it reads them.

    Attributes:
      shares: for each worker, the indices of its examples in the data set.
      classes: the labels that occur, sorted.
      counts: `[workers, classes]`, how many examples of each class a worker has.

    >>> Partition(np.array([7, 3, 7, 3]), num_workers=2, alpha=None, seed=0).counts
    array([[2, 0],
           [0, 2]])
    """

    def __init__(self, labels: Int[np.ndarray, "examples"], *, num_workers: int, alpha: float | None, seed: int):
        """Divide examples among workers: by Dirichlet(`alpha`) class proportions, or sorted by label for None."""
        if len(labels) < num_workers:
            raise ValueError(
                f"`--num_workers` must be at most the {len(labels)} examples to partition, got {num_workers}."
            )
        rng = np.random.default_rng((seed, SHARES_SALT))
        self.classes, labels, class_sizes = np.unique(labels, return_inverse=True, return_counts=True)
        share_sizes = (len(labels) + np.arange(num_workers)[::-1]) // num_workers
        if alpha is None:
            owners = np.repeat(np.arange(num_workers), share_sizes)
        else:
            counts = _dirichlet_counts(rng, share_sizes, class_sizes, alpha)
            owners = np.repeat(np.tile(np.arange(num_workers), len(class_sizes)), counts.T.ravel())
        by_class = np.lexsort((rng.permutation(len(labels)), labels))  # at random within a class
        self.shares = np.split(by_class[np.argsort(owners, kind="stable")], np.cumsum(share_sizes)[:-1])
        self.counts = np.stack([np.bincount(labels[share], minlength=len(class_sizes)) for share in self.shares])
        self._shuffled = functools.lru_cache(maxsize=2 * num_workers)(self._shuffle)  # a batch can span two epochs

    @property
    def digest(self) -> str:
        """Hash the assignment of examples to workers, which another numpy version may change for the same seed."""
        return hashlib.sha256(np.concatenate(self.shares).astype("<i8").tobytes()).hexdigest()[:12]

    def places(
        self, workers: Int[np.ndarray, "rows"], positions: Int[np.ndarray, "rows"], seed: int
    ) -> tuple[Int[np.ndarray, "rows"], Int[np.ndarray, "rows"]]:
        """Return the example indices and epochs at `positions` of each worker's endless shuffled stream."""
        indices, epochs = np.empty_like(positions), np.empty_like(positions)
        for worker in np.unique(workers).tolist():
            rows = np.flatnonzero(workers == worker)
            epochs[rows], within = np.divmod(positions[rows], len(self.shares[worker]))
            for epoch in np.unique(epochs[rows]).tolist():
                is_in_epoch = epochs[rows] == epoch
                indices[rows[is_in_epoch]] = self._shuffled(worker, epoch, seed)[within[is_in_epoch]]
        return indices, epochs

    def _shuffle(self, worker: int, epoch: int, seed: int) -> np.ndarray:
        """Permute a worker's examples for one epoch."""
        return np.random.default_rng((seed, ORDER_SALT, worker, epoch)).permutation(self.shares[worker])


def _dirichlet_counts(
    rng: np.random.Generator,
    share_sizes: Int[np.ndarray, "workers"],
    class_sizes: Int[np.ndarray, "classes"],
    alpha: float,
) -> Int[np.ndarray, "workers classes"]:
    """Draw each worker's number of examples per class from Dir(α K p), for K classes with frequencies p.

    With equally large classes, that is Dir(α, ..., α). If the workers request more examples of a class than remain, the
    remainder is divided among them at random, and they draw again from the other classes.
    """
    concentration = alpha * class_sizes / class_sizes.mean()
    shape = (len(share_sizes), len(class_sizes))
    # Gamma(a) is Gamma(a + 1) U^(1/a). In logarithms, a small α does not round all but one class to zero.
    logits = np.log(rng.gamma(concentration + 1, size=shape)) - rng.exponential(size=shape) / concentration
    counts = np.zeros(shape, np.int64)
    while (remaining := class_sizes - counts.sum(0)).any():
        available = np.flatnonzero(remaining)
        weights = np.exp(logits[:, available] - logits[:, available].max(1, keepdims=True))
        requested = rng.multinomial(share_sizes - counts.sum(1), weights / weights.sum(1, keepdims=True))
        for column in np.flatnonzero(requested.sum(0) > remaining[available]):
            requested[:, column] = rng.multivariate_hypergeometric(requested[:, column], remaining[available[column]])
        counts[:, available] += requested
    return counts
