"""Omits from a large checkpoint the leaves that the run can recreate.

* All of the state before the first step.
* The reference weights from which deltas are sent, as long as they still equal the pretrained model's weights.

The record lists these leaves under "omitted", with their checksums like all others. Small states are saved whole: that
costs little, and they then depend on no other file.
"""

from collections.abc import Collection
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import SingleDeviceSharding

from crossover_jax._base.leaves import flatten
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.tasks.variables import by_name

PyTree = Any
LARGE = 2**28  # bytes of a state, over all workers
REFERENCE = "algorithm/reference/"


def omitted_leaves(record: Record, previous: Record | None, num_bytes: int) -> list[str]:
    """Return the names of the leaves that this checkpoint need not store, given the `previous` checkpoint's record."""
    if record.hosts is not None:  # so a host that is new at step 0 begins with its own workers, and not with a peer's
        return list(record.leaves) if record.step == 0 else []
    if num_bytes < LARGE or record.written_by:  # only `train` is known to begin from a state that it can make again
        return []
    if record.step == 0 and record.model.is_known:
        return list(record.leaves)
    if previous is None or not record.model.starts_from_files:
        return []
    candidates = [name for name in previous.omitted if name.startswith(REFERENCE)]
    return [name for name in candidates if record.leaves.get(name) == previous.leaves[name]]


def drop_leaves(state: PyTree, omitted: Collection[str]) -> PyTree:
    """Return the state with None in place of the named leaves."""
    names, leaves, treedef = flatten(state)
    return treedef.unflatten(None if name in omitted else leaf for name, leaf in zip(names, leaves, strict=True))


def replace_empty_leaves(state: PyTree) -> PyTree:
    """Put a single zero in the place of each leaf without elements, which orbax cannot store."""
    return jax.tree.map(lambda x: x if x.size else np.zeros(1, np.int32), state)


def restore_empty_leaves(stored: PyTree, like: PyTree) -> PyTree:
    """Undo `replace_empty_leaves`."""
    return jax.tree.map(
        lambda x, own: x if own.size else jnp.zeros(own.shape, own.dtype, device=own.sharding), stored, like
    )


def restore_reference(saved: PyTree, like: PyTree, first_params: PyTree) -> PyTree:
    """Complete a restored state by rebuilding the omitted reference of weight deltas from the initial weights."""
    restored = by_name(saved)
    sources = {REFERENCE + name: leaf for name, leaf in by_name(first_params).items()}
    names, shapes, treedef = flatten(like)
    for name, shape in zip(names, shapes, strict=True):
        if name in restored:
            continue
        if name not in sources:
            raise ValueError(f"the checkpoint takes {name} from the model that its run began from, got none: name it.")
        sharding = shape.sharding or SingleDeviceSharding(jax.local_devices()[0])
        restored[name] = jax.make_array_from_callback(shape.shape, sharding, partial(_make_shard, sources[name], shape))
    return treedef.unflatten(restored[name] for name in names)


def _make_shard(source: Any, like: jax.ShapeDtypeStruct, index: Any) -> np.ndarray:
    """Build one device's shard of a leaf by repeating a slice of `source` for each of its workers."""
    part = np.asarray(source[index[1:]], like.dtype)
    return np.stack([part] * len(range(like.shape[0])[index[0]]))
