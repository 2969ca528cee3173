"""`Split`, the interface from which batches are made: examples that can be read at any indices, called places."""

from typing import Any, NamedTuple, Protocol, runtime_checkable

import jax
import numpy as np

PyTree = Any


class Draw(NamedTuple):
    """The seed, step and batch rows that determine the augmentation of examples, whichever process reads them."""

    seed: int
    step: int
    rows: np.ndarray  # the index of each example in the global batch
    batch_size: int


@runtime_checkable
class Split(Protocol):
    """The examples for training, or for evaluation."""

    def __len__(self) -> int: ...

    @property
    def digest(self) -> str:
        """A fingerprint of the examples, `name:count:hash`, without commas and independent of their location."""

    @property
    def is_encoded(self) -> bool:
        """Whether reading an example is expensive, so that a batch should be divided among threads."""

    def shapes(self, rows: int) -> PyTree:
        """Return the `jax.ShapeDtypeStruct`s of a batch of `rows` examples."""

    def read(self, places: np.ndarray, draw: Draw | None) -> PyTree:
        """Read the examples at the indices `places` as numpy arrays, augmented unless `draw` is None.

        This must be thread-safe. A value of a dict may be a list of equally shaped arrays, which the caller stacks.
        """


def is_column(node: Any) -> bool:
    """Whether a node of what `Split.read` returns is a list of examples."""
    return isinstance(node, list)


def stack_columns(piece: PyTree) -> PyTree:
    """Stack the lists of examples in a result of `Split.read` into arrays."""
    return jax.tree.map(np.asarray, piece, is_leaf=is_column)
