"""Makes the empty Flax NNX Variables that `optax.partition` leaves in its state acceptable to Tunix.

Checkpoints refer to these Variables by name, so they cannot be removed. Tunix needs two things of each: its value must
have a dtype, and it must be tree-mappable with a PartitionSpec, which among empty nodes only None is. Only Flax's
Variable hooks can provide both, and Flax warns that they are deprecated. So the state is adapted only if the program
has imported Tunix. Orbax stores both forms alike.
"""

import sys
from typing import Any

import jax
import numpy as np
import optax

from crossover_jax._base.leaves import PyTree, is_masked, is_variable

ANNOTATIONS = ("out_sharding", "optimizer_sharding", "sharding_names")  # earlier Flax releases use the last name


class _Masked(optax.MaskedNode):
    dtype = np.dtype(bool)  # Tunix casts only what is floating-point


def adapt_to_tunix(partition: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """Wrap `optax.partition` so that Tunix accepts its state. `update` keeps a state in the form that it gets."""

    def init(params: PyTree) -> optax.OptState:
        state = partition.init(params)
        return jax.tree.map(_clear_masked_variable, state, is_leaf=is_variable) if "tunix" in sys.modules else state

    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> tuple[PyTree, optax.OptState]:
        if "tunix" not in sys.modules:
            return partition.update(updates, state, params, **extra)
        leaves, input_treedef = jax.tree.flatten(state)
        plain_treedef = jax.tree.structure(jax.eval_shape(partition.init, updates))
        updates, state = partition.update(updates, plain_treedef.unflatten(leaves), params, **extra)
        return updates, input_treedef.unflatten(jax.tree.leaves(state))

    return optax.GradientTransformationExtraArgs(init, update)


def _clear_masked_variable(node: Any) -> Any:
    """Replace a masked Variable by one that holds None, has no sharding, and reads as a masked node with a dtype."""
    if not is_variable(node) or not is_masked(node.get_raw_value()):
        return node
    metadata = {key: value for key, value in node.get_metadata().items() if key not in ANNOTATIONS}
    hooks = {"on_create_value": _discard_value, "on_set_value": _discard_value, "on_get_value": _read_as_masked}
    return node.from_metadata(None, metadata | hooks)


def _discard_value(variable: Any, value: Any) -> None:
    return None


def _read_as_masked(variable: Any, value: None) -> _Masked:
    return _Masked()
