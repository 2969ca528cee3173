"""`Split`, the interface from which batches are made: examples that can be read at any indices, called places."""

from typing import Any, NamedTuple, Protocol, runtime_checkable

import jax
import numpy as np

PyTree = Any


class Draw(NamedTuple):
    """The seed, step and batch rows that determine the augmentation of examples, whichever process reads them."""

    seed: int
    step: int
    rows: np.ndarray  # of each example in the batch of all workers
    batch_size: int


@runtime_checkable
class Split(Protocol):
    """The examples for training, or for evaluation."""

    def __len__(self) -> int: ...

    @property
    def digest(self) -> str:
        """Identifies the examples, wherever their files are: `name:count:hash`, without commas."""

    @property
    def is_encoded(self) -> bool:
        """Whether each example takes work to read, so that threads should share a batch."""

    def shapes(self, rows: int) -> PyTree:
        """Return the `jax.ShapeDtypeStruct`s of a batch of `rows` examples."""

    def read(self, places: np.ndarray, draw: Draw | None) -> PyTree:
        """Read the examples at the indices `places` as numpy arrays, augmented unless `draw` is None.

        Threads call it at the same time. Below a dict, a list of equal arrays may stand for their stack.
        """


def is_column(node: Any) -> bool:
    """Whether a node of what `Split.read` returns is a list of examples."""
    return isinstance(node, list)


def stack_columns(piece: PyTree) -> PyTree:
    """Stack the lists of examples in a result of `Split.read` into arrays."""
    return jax.tree.map(np.asarray, piece, is_leaf=is_column)
