"""Stacks leaves of one shape, so that a step's kernels grow with the number of shapes, and not with that of leaves."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax.backends.cpu_forms import unstack

# Elements. Stacking copies a leaf, and for a larger one that takes a GPU longer than the launches that it saves.
MAX_LEAF = 2**22
MAX_STACK = 2**26


class Stacks:
    """Groups the positions at which each of several lists has leaves of the same type, and `keys` are equal.

    A large leaf is a group of its own, and a position at which the first list has None is in no group.

    >>> leaves = [jnp.zeros(2), jnp.ones(3), None, jnp.ones(2)]
    >>> stacks = Stacks(leaves)
    >>> [x.shape for x in stacks.stack(leaves)]
    [(2, 2), (1, 3)]
    >>> [x.item() for x in stacks.unstack([x.sum(1) for x in stacks.stack(leaves)], others=[jnp.array(7)] * 4)]
    [0.0, 3.0, 7, 2.0]
    """

    def __init__(self, leaves: Sequence[Any], *lists: Sequence[Any], keys: Sequence[Any] | None = None):
        self.groups: list[list[int]] = []
        latest: dict[Any, list[int]] = {}
        for i, leaf in enumerate(leaves):
            if leaf is None:
                continue
            key = tuple(jax.typeof(each[i]) for each in (leaves, *lists)), keys and keys[i]
            size = jnp.size(leaf)
            if key not in latest or size > MAX_LEAF or size * (len(latest[key]) + 1) > MAX_STACK:
                latest[key] = []
                self.groups.append(latest[key])
            latest[key].append(i)

    def stack(self, values: Sequence[Any]) -> list[Any]:
        """Stack the arrays or trees of each group along a new first axis."""
        return [jax.tree.map(lambda *arrays: jnp.stack(arrays), *(values[i] for i in group)) for group in self.groups]

    def unstack(self, stacks: Sequence[Any], others: Sequence[Any]) -> list[Any]:
        """Undo `stack`. Positions that are in no group keep their value in `others`."""
        values = list(others)
        for group, tree in zip(self.groups, stacks, strict=True):
            arrays, treedef = jax.tree.flatten(tree)
            for i, *rows in zip(group, *map(unstack, arrays), strict=True):
                values[i] = treedef.unflatten(rows)
        return values


def stack_by_shape(leaves: Sequence[Any]) -> list[jax.Array]:
    """Stack leaves for a result that needs all of them, in any order."""
    return Stacks(leaves).stack(leaves)
