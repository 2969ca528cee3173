"""Keeps XLA:GPU from gathering the leaves that an overlapped message is made of.

XLA may shard a replicated leaf as the model uses it, and must then gather it for the message. If it combines that
all-gather with the batch's, or with one that needs the gradient, the message leaves after the gradient.
"""

import jax

from crossover_jax._base.axes import Axis, all_axes
from crossover_jax._base.leaves import PyTree, broadcast_specs
from crossover_jax.backends.gpus import needs_single_collective
from crossover_jax.exchange.packing import Leaves, sent_leaf_indices
from crossover_jax.exchange.shards import constrain_shardings


def pin_shardings(trees: list[PyTree], leaves: Leaves, specs: PyTree, axis: Axis | None) -> list[PyTree]:
    """Shard the sent leaves of the parameters, and of further trees like them, if workers have several GPUs."""
    if specs is None or not needs_single_collective():
        return trees
    treedef, sent = jax.tree.structure(trees[0]), sent_leaf_indices(trees[0], leaves)
    own = broadcast_specs(specs, trees[0])

    def pin(tree: PyTree) -> PyTree:
        values = treedef.flatten_up_to(tree)
        pinned = constrain_shardings([values[i] for i in sent], [own[i] for i in sent], all_axes(axis)[0])
        by_index = dict(zip(sent, pinned, strict=True))
        return treedef.unflatten(by_index.get(i, value) for i, value in enumerate(values))

    return [None if tree is None else pin(tree) for tree in trees]


def pin_inputs(trees: list[PyTree], leaves: Leaves, specs: PyTree, axis: Axis | None) -> list[PyTree]:
    """Pin the shardings of a step's inputs for all their readers, the model included.

    Before JAX 0.12.1, a constraint does not reach the other readers, and would only add a gather.
    """
    return pin_shardings(trees, leaves, specs, axis) if jax.__version_info__ >= (0, 12, 1) else trees
