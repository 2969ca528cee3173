"""Builds the PartitionSpecs that shard one worker's values over its devices."""

from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree, broadcast_specs, flatten


def fsdp_specs(params: PyTree, mesh: Mesh, axis: str = "fsdp", *, min_size: int = 2**16) -> PyTree:
    """Return PartitionSpecs that shard each large leaf over `axis`, along the largest dimension that it divides.

    Among equal dimensions it takes the first. Leaves below `min_size`, leaves without such a dimension, and all leaves
    on a mesh without `axis` are replicated.

    Args:
      params: one worker's, as arrays or shapes.
      mesh: from `make_mesh`.
      axis: the axis inside a worker over which to shard.
      min_size: the fewest elements of a sharded leaf.

    Returns:
      A tree like `params`, with a PartitionSpec for each leaf. None of them names the axis of workers.

    >>> mesh = jax.sharding.Mesh(np.array(jax.devices()[:8]).reshape(2, 4), ("worker", "fsdp"))
    >>> shape = jax.ShapeDtypeStruct
    >>> specs = fsdp_specs({"kernel": shape((3, 512, 128), "f4"), "bias": shape((128,), "f4")}, mesh)
    >>> specs["kernel"] == P(None, "fsdp"), specs["bias"] == P()
    (True, True)
    """
    num_shards = mesh.shape.get(axis, 1)

    def spec(leaf: Any) -> P:
        shape = np.shape(leaf)
        fits = [d for d, length in enumerate(shape) if length and length % num_shards == 0]
        if num_shards == 1 or np.prod(shape) < min_size or not fits:
            return P()
        return P(*[None] * max(fits, key=lambda d: (shape[d], -d)), axis)

    return jax.tree.map(spec, params)


def on_mesh(specs: PyTree, mesh: Mesh) -> PyTree:
    """Remove from PartitionSpecs the axes that `mesh` lacks: a model's annotations may name more than a run uses.

    >>> mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("fsdp",))
    >>> on_mesh(P(("fsdp", "tensor"), "tensor"), mesh) == P("fsdp")
    True
    """

    def drop_missing_axes(spec: P) -> P:
        entries = [entry if isinstance(entry, tuple) else (entry,) for entry in spec]
        entries = [tuple(name for name in names if name in mesh.shape) for names in entries]
        while entries and not entries[-1]:
            entries.pop()
        return P(*entries)

    return jax.tree.map(drop_missing_axes, specs, is_leaf=lambda x: isinstance(x, P))


def state_specs(state: PyTree, params: PyTree, specs: PyTree) -> PyTree:
    """Return PartitionSpecs for an optimizer's state, in which a leaf that mirrors a parameter is sharded like it.

    A leaf of `state` mirrors a parameter if its name ends with the parameter's name and their shapes are equal: momenta
    and second moments, inside masks and partitions too. All else (counters, factored moments, push-sum weights) is
    replicated.

    Args:
      state: one worker's, as arrays or shapes: `jax.eval_shape(init, params)`.
      params: one worker's, as arrays or shapes.
      specs: the PartitionSpecs of `params`, or a prefix of such a tree.

    Returns:
      A tree like `state`, with a PartitionSpec for each leaf.

    >>> import optax
    >>> params, specs = {"w": jax.ShapeDtypeStruct((8, 4), "f4")}, {"w": P("fsdp")}
    >>> state_specs(jax.eval_shape(optax.adam(1e-3).init, params), params, specs)[0].mu["w"] == P("fsdp")
    True
    """
    names, leaves, _ = flatten(params)
    named_specs = zip(names, leaves, broadcast_specs(specs, params), strict=True)
    known = {(name, np.shape(x)): spec or P() for name, x, spec in named_specs}

    def spec(name: str, leaf: Any) -> P:
        parts = name.split("/")
        suffix_specs = (known.get(("/".join(parts[i:]), np.shape(leaf))) for i in range(len(parts) + 1))
        return next((match for match in suffix_specs if match is not None), P())

    names, leaves, treedef = flatten(state)
    return treedef.unflatten(map(spec, names, leaves))
