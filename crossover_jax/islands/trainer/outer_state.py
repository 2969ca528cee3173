"""Stores DiLoCo's slow weights and outer momentum in an island's checkpoint, as two more trees like the parameters."""

from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax._base.outer_state import OuterState
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.record import Record

KEY = "outer_state"  # present in a checkpoint's record if the checkpoint stores the outer state


class IslandState(NamedTuple):
    """A `TrainState` plus slow weights and outer momentum. It is flat, so that the stored leaves keep their names."""

    params: PyTree
    model_state: PyTree
    algorithm: PyTree
    slow: PyTree
    momentum: PyTree


def attach_outer_state(
    state: TrainState, outer_state: OuterState | None
) -> tuple[TrainState | IslandState, dict[str, Any]]:
    """Combine the training state and the outer optimizer's into the tree to save and the entries for its record."""
    if outer_state is None:
        return state, {}
    return IslandState(*state, outer_state.slow, outer_state.momentum), {KEY: outer_state.record}


def stored_like(record: Record, like: TrainState) -> TrainState | IslandState:
    """Return the shapes to restore: `like`, plus slow weights and outer momentum if the checkpoint has them."""
    if record.extras.get(KEY) is None:
        return like
    slow = jax.tree.map(lambda leaf: _outer_like(leaf) if travels(leaf) else None, like.params)
    return IslandState(*like, slow, slow)


def _outer_like(leaf: jax.ShapeDtypeStruct) -> Any:
    """Return the restore target for a leaf of slow weights or outer momentum, in float32 or wider.

    A single process restores the leaf into host memory, to save device memory. With several processes, each reads only
    its own shards.
    """
    if jax.process_count() > 1:
        return leaf.update(dtype=widened(leaf.dtype))
    return np.broadcast_to(np.zeros((), widened(leaf.dtype)), leaf.shape)


def split(record: Record, stored: TrainState | IslandState) -> tuple[TrainState, OuterState | None]:
    """Split a restored tree into the training state and the outer optimizer's state, if it has one."""
    if isinstance(stored, TrainState):
        return stored, None
    state = TrainState(stored.params, stored.model_state, stored.algorithm)
    return state, OuterState(stored.slow, stored.momentum, record.extras[KEY])
