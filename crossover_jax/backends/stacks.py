"""Stacks leaves of one shape, so that a step's kernels grow with the number of shapes, and not with that of leaves."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax._base.axes import mesh_platform
from crossover_jax.backends.cpu_forms import MAX_FUSED_OPERANDS, unstack

# In elements. Stacking copies a leaf, which for a larger one takes longer than the kernels' launches that it saves.
MAX_LEAF_ON_GPUS, MAX_LEAF = 2**22, 2**14
MAX_STACK = 2**26


class Stacks:
    """Groups the positions at which each of several lists has leaves of the same type, and `keys` are equal.

    A large leaf is a group of its own, and a position at which the first list has None is in no group. Results must not
    depend on the groups, since those depend on the platform.

    >>> leaves = [jnp.zeros(2), jnp.ones(3), None, jnp.ones(2)]
    >>> stacks = Stacks(leaves)
    >>> [x.shape for x in stacks.stack(leaves)]
    [(2, 2), (3,)]
    >>> [x.item() for x in stacks.unstack(stacks.map(jnp.sum, stacks.stack(leaves)), others=[jnp.array(7)] * 4)]
    [0.0, 3.0, 7, 2.0]
    """

    def __init__(self, leaves: Sequence[Any], *lists: Sequence[Any], keys: Sequence[Any] | None = None):
        alike = defaultdict(list)
        for i, leaf in enumerate(leaves):
            if leaf is not None:
                alike[tuple(jax.typeof(each[i]) for each in (leaves, *lists)), keys and keys[i]].append(i)
        self.groups: list[list[int]] = []
        for group in alike.values():
            size = max(1, math.prod(jnp.shape(leaves[group[0]])))
            # Elsewhere only compiling is slow, and only for many leaves.
            max_leaf = MAX_LEAF_ON_GPUS if mesh_platform() == "gpu" or len(group) > MAX_FUSED_OPERANDS else MAX_LEAF
            length = MAX_STACK // size if size <= max_leaf else 1
            self.groups += [group[start : start + length] for start in range(0, len(group), length)]
        self.shapes = [jnp.shape(leaves[first]) for first, *_ in self.groups]

    def stack(self, values: Sequence[Any]) -> list[Any]:
        """Stack the arrays or trees of each group along a new first axis. A single leaf gets none.

        XLA would copy a transposed gradient to give it that axis.
        """
        grouped = ([values[i] for i in group] for group in self.groups)
        return [jax.tree.map(lambda *rows: jnp.stack(rows), *each) if len(each) > 1 else each[0] for each in grouped]

    def map(self, function: Callable[..., Any], *stacks: Iterable[Any]) -> list[Any]:
        """Apply a function of one leaf's values to the results of `stack`."""
        arguments = zip(self.groups, *stacks, strict=True)
        return [(jax.vmap(function) if len(group) > 1 else function)(*values) for group, *values in arguments]

    def unstack(self, stacks: Sequence[Any], others: Sequence[Any]) -> list[Any]:
        """Undo `stack`. Positions that are in no group keep their value in `others`."""
        values = list(others)
        for group, tree in zip(self.groups, stacks, strict=True):
            arrays, treedef = jax.tree.flatten(tree)
            for i, *rows in zip(group, *(unstack(x) if len(group) > 1 else [x] for x in arrays), strict=True):
                values[i] = treedef.unflatten(rows)
        return values


def stack_by_shape(leaves: Sequence[Any]) -> list[jax.Array]:
    """Stack leaves for a result that needs all of them, in any order."""
    return Stacks(leaves).stack(leaves)
