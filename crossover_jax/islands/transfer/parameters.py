"""Selects a model's floating-point leaves, which are the only ones that islands exchange."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from crossover_jax._base.leaves import Constant, PyTree, flatten, travels, wrap_static_leaves
from crossover_jax.islands.protocol.layout import digest
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.hosts import Hosts


class Parameters:
    """Names, shapes and shardings of the floating-point leaves of `like`. `model` is a digest of all of its leaves."""

    def __init__(self, like: PyTree):
        self.hosts = Hosts(like)
        names, _, self._tree = flatten(like)
        shapes = {
            i: jax.ShapeDtypeStruct(np.shape(leaf), jnp.result_type(leaf))
            for i, leaf in enumerate(self._tree.flatten_up_to(wrap_static_leaves(like)))
            if not isinstance(leaf, Constant)  # skip static leaves, such as a function in an Equinox module
        }
        self._float_indices = [i for i, leaf in shapes.items() if travels(leaf)]
        if not self._float_indices:
            raise ValueError("`like` must have a leaf of floating-point numbers, or nothing would travel; it has none.")
        self.names = [names[i] for i in self._float_indices]
        self.shapes = [shapes[i] for i in self._float_indices]
        self.shardings = [boxes.committed_sharding(leaf) for leaf in self.float_leaves(like)]
        self.model = digest([[names[i], list(x.shape), str(x.dtype)] for i, x in shapes.items()])

    def float_leaves(self, params: PyTree) -> list[Any]:
        """Return the floating-point leaves, which are exchanged. Raises `ValueError` for a tree unlike `like`."""
        leaves = jax.tree.leaves(params)
        if len(leaves) != self._tree.num_leaves:
            raise ValueError(f"`params` must have the {self._tree.num_leaves} leaves of `like`, got {len(leaves)}.")
        return [leaves[i] for i in self._float_indices]

    def with_leaves(self, params: PyTree, moved: Sequence[Any]) -> PyTree:
        """Return the parameters with their floating-point leaves replaced."""
        leaves = jax.tree.leaves(params)
        for i, leaf in zip(self._float_indices, moved, strict=True):
            leaves[i] = leaf
        return self._tree.unflatten(leaves)

    def tree_of(self, moving: Sequence[Any]) -> PyTree:
        """Build a tree like the parameters from floating-point leaves, with None for all other leaves."""
        leaves = dict(zip(self._float_indices, moving, strict=True))
        return self._tree.unflatten(leaves.get(i) for i in range(self._tree.num_leaves))


def named_sharding(leaf: Any) -> NamedSharding | None:
    """Return a leaf's sharding if it is a `NamedSharding`, and otherwise None."""
    sharding = getattr(leaf, "sharding", None)
    return sharding if isinstance(sharding, NamedSharding) else None
