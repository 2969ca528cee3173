"""Divides an exchange among the devices of one worker, so that together they send the model only once.

The *inner axes* are the mesh axes within a worker, such as that of FSDP. A *part* is the piece of a leaf that one
device sends. Unlike shards, which may be replicated, the parts of a leaf never overlap.
"""

import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import AbstractMesh, AxisType
from jax.sharding import PartitionSpec as P

from crossover_jax._base.axes import checks_types

OnParts = Callable[..., list[jax.Array]]
Specs = Sequence[P | None]


def inner_axes(axis: str) -> dict[str, int]:
    """Return the names and sizes of the mesh axes inside a worker, such as that of FSDP.

    There are none if one device is a worker, or simulates all workers.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if axis not in mesh.manual_axes:
        return {}
    return {name: size for name, size in mesh.shape.items() if name not in mesh.manual_axes and size > 1}


def needs_specs(axis: str) -> bool:
    """Return whether the caller must pass PartitionSpecs: a worker has several devices, and no Explicit axes."""
    return bool(inner_axes(axis)) and AxisType.Explicit not in jax.sharding.get_abstract_mesh().axis_types


def on_parts(
    function: OnParts, leaves: list[jax.Array], specs: Sequence[P | None], axis: str, replicated: tuple, results: int
) -> list[jax.Array]:
    """Call `function(parts, *replicated)` on each of a worker's devices, with a distinct part of each leaf.

    The results are sharded as the leaves were.

    This nests a `shard_map` over the inner axes in the one over `axis`. A leaf that is sharded over all inner axes
    keeps its sharding. A leaf that is sharded over only some is split further. A replicated leaf is flattened, split
    evenly among the devices, and all-gathered afterwards. Without inner axes, and under `vmap`, `function` gets the
    whole leaves.

    `specs` name only inner axes. None means the sharding in the leaf's type on Explicit axes, and otherwise replicated.
    `function` returns `results` times as many parts as it gets.
    """
    mesh, inner = jax.sharding.get_abstract_mesh(), inner_axes(axis)
    if any(map(_has_unit_mesh_axis, leaves)):
        mixed = on_parts(function, [_reshard_to_axes(inner, x) for x in leaves], specs, axis, replicated, results)
        return list(map(_reshard_like, mixed, results * leaves))
    if not inner:
        return function(leaves, *replicated)
    own = [jax.typeof(x).sharding.spec if spec is None else spec for x, spec in zip(leaves, specs, strict=True)]
    split = [_split_spec(leaf.shape, spec, inner) for leaf, spec in zip(leaves, own, strict=True)]
    parts = [_shard_over_devices(leaf, o, s, inner, mesh) for leaf, o, s in zip(leaves, own, split, strict=True)]
    flat_spec = P(tuple(inner))
    in_specs = ([flat_spec if s is None else s for s in split], *[P()] * len(replicated))
    leaves, own, split = results * leaves, results * own, results * split
    sharded_specs = {i: s for i, s in enumerate(split) if s is not None}
    flat_groups: dict[Any, list[int]] = {}  # by dtype
    for i, leaf in enumerate(leaves):
        if i not in sharded_specs:
            flat_groups.setdefault(leaf.dtype, []).append(i)

    def on_device(parts: list[jax.Array], *replicated: Any):
        """Call `function`, and pack the flattened leaves by dtype, which saves hundreds of separate all-gathers."""
        parts = function(parts, *replicated)
        packed = [jnp.concatenate([parts[i] for i in group]) for group in flat_groups.values()]
        # Unless the size is a multiple of 1024, a TPU gathers by an all-reduce, which sends twice the bytes.
        return {i: parts[i] for i in sharded_specs}, [jnp.pad(x, (0, -x.size % 1024)) for x in packed]

    out_specs = (sharded_specs, [flat_spec] * len(flat_groups))
    # Check types only if the outer `shard_map` does: otherwise the values that this one closes over have none.
    parts, packed = jax.shard_map(
        on_device, in_specs=in_specs, out_specs=out_specs, axis_names=set(inner), check_vma=checks_types(axis)
    )(parts, *replicated)
    for group, vector in zip(flat_groups.values(), packed, strict=True):
        rows = _constrain_sharding(vector, P(), mesh).reshape(math.prod(inner.values()), -1)
        parts |= dict(zip(group, _unpack_gathered(rows, [leaves[i] for i in group]), strict=True))
    return [_constrain_sharding(parts[i], o, mesh) for i, o in enumerate(own)]


def map_shards(function: Callable, lists: Sequence[list], specs: Specs, axis: str, replicated: Any) -> list[jax.Array]:
    """Apply `function(*shards, replicated)` leaf by leaf to each device's shards of several lists of leaves.

    Leaves and results are sharded as `specs` say, and nothing moves between devices.
    """

    def on_device(lists: Sequence[list], replicated: Any) -> list[jax.Array]:
        return [function(*shards, replicated) for shards in zip(*lists, strict=True)]

    return _shard_map_in_worker(on_device, lists, specs, axis, replicated, out_spec=None)


def constrain_shardings(leaves: list[jax.Array], specs: Specs, axis: str) -> list[jax.Array]:
    """Keep the compiler from sharding leaves otherwise than `specs` say, as it may do with results of `map_shards`."""
    if not needs_specs(axis):
        return leaves
    own = [_restrict_spec(inner_axes(axis), spec or P()) for spec in specs]
    return list(map(lax.with_sharding_constraint, leaves, own))


def replicate(tree: Any) -> Any:
    """Keep small arrays whole on each device of a worker, so that no sharding spreads through them to other arrays."""
    mesh = jax.sharding.get_abstract_mesh()
    if all(size == 1 or name in mesh.manual_axes for name, size in mesh.shape.items()):
        return tree
    return jax.tree.map(lambda x: _constrain_sharding(x, P(), mesh), tree)


def sums_by_device(function: Callable, lists: Sequence[list], specs: Specs, axis: str) -> jax.Array:
    """Sum `function(*shards)` over the leaves on each device, and return the sums as `[devices, ...]`."""

    def on_device(lists: Sequence[list], _: None) -> jax.Array:
        return jnp.stack(list(map(function, *lists))).sum(0, keepdims=True)

    return _shard_map_in_worker(on_device, lists, specs, axis, None, out_spec=P(tuple(inner_axes(axis))))


def with_auto_axes(function: Callable, tree: Any, *others: Any, keeps_sharding: bool = False) -> Any:
    """Call `function(tree, *others)`, and let the compiler shard its values even if the mesh has Explicit axes.

    The result is replicated inside the worker, or with `keeps_sharding` sharded like `tree`.
    """
    axes = jax.sharding.get_abstract_mesh().explicit_axes
    if not axes:
        return function(tree, *others)
    specs = jax.tree.map(lambda x: jax.typeof(x).sharding.spec, tree) if keeps_sharding else P()
    automatic: Any = jax.sharding.auto_axes(function, axes=axes, out_sharding=specs)
    return automatic(tree, *others)


def _shard_map_in_worker(
    function: Callable, lists: Sequence[list], specs: Specs, axis: str, replicated: Any, out_spec: P | None
) -> Any:
    """Run `function(lists, replicated)` under a `shard_map` over the mesh axes inside a worker."""
    mesh, inner = jax.sharding.get_abstract_mesh(), inner_axes(axis)
    if any(map(_has_unit_mesh_axis, lists[0])):
        plain = [[_reshard_to_axes(inner, x) for x in leaves] for leaves in lists]
        result = _shard_map_in_worker(function, plain, specs, axis, replicated, out_spec)
        return list(map(_reshard_like, result, lists[0])) if out_spec is None else result
    if not inner:
        return function(lists, replicated)
    own = [jax.typeof(x).sharding.spec if spec is None else spec for x, spec in zip(lists[0], specs, strict=True)]
    own = [_restrict_spec(inner, spec) for spec in own]
    lists = [
        [_constrain_sharding(leaf, spec, mesh) for leaf, spec in zip(leaves, own, strict=True)] for leaves in lists
    ]
    in_specs, out_specs = ([own] * len(lists), P()), own if out_spec is None else out_spec
    return jax.shard_map(
        function, in_specs=in_specs, out_specs=out_specs, axis_names=set(inner), check_vma=checks_types(axis)
    )(lists, replicated)


def _restrict_spec(inner: Collection[str], spec: P) -> P:
    """Remove from a PartitionSpec all axes that are not in `inner`."""
    return P(*(tuple(name for name in jax.tree.leaves(part) if name in inner) or None for part in spec))


def _unpack_gathered(rows: jax.Array, like: list[jax.Array]) -> list[jax.Array]:
    """Rebuild leaves from an all-gathered array whose row j has device j's part of each leaf."""
    leaves, start = [], 0
    for leaf in like:
        length = -(-leaf.size // len(rows))
        leaves.append(rows[:, start : start + length].reshape(-1)[: leaf.size].reshape(leaf.shape))
        start += length
    return leaves


def _shard_over_devices(
    leaf: jax.Array, own: P, split: P | None, inner: dict[str, int], mesh: AbstractMesh
) -> jax.Array:
    """Shard a leaf over all devices of its worker: by the spec `split`, or flattened if that is None."""
    leaf = _constrain_sharding(leaf, own, mesh)  # without this the split leaks into the compute before the exchange
    if split is not None:
        return _constrain_sharding(leaf, split, mesh)
    flat = _constrain_sharding(leaf, P(), mesh).reshape(-1)
    return _constrain_sharding(jnp.pad(flat, (0, -flat.size % math.prod(inner.values()))), P(tuple(inner)), mesh)


def _split_spec(shape: tuple[int, ...], own: P, inner: dict[str, int]) -> P | None:
    """Extend a leaf's spec to shard it over all of a worker's devices, or return None if it must be flattened.

    The missing inner axes go to the largest dimension that they divide.
    """
    own = _restrict_spec(inner, own)
    used = set(jax.tree.leaves(tuple(own)))
    missing = tuple(name for name in inner if name not in used)
    if not missing:
        return own
    if not used:
        return None
    entries = [*own, *[None] * (len(shape) - len(own))]
    num_shards = math.prod(inner[name] for name in missing)
    fits = [d for d, entry in enumerate(entries) if entry is None and shape[d] % num_shards == 0]
    if not fits:
        return None
    entries[max(fits, key=lambda d: shape[d])] = missing
    return P(*entries)


def _constrain_sharding(x: jax.Array, spec: P, mesh: AbstractMesh) -> jax.Array:
    """Shard `x` by `spec`, on a mesh with Auto axes, Explicit axes or both."""
    if not mesh.explicit_axes:
        return lax.with_sharding_constraint(x, spec)
    if not mesh.auto_axes:
        return jax.sharding.reshard(x, spec)
    # Neither `with_sharding_constraint` nor `reshard` accepts a mix of Auto and Explicit axes.
    constrained: Any = jax.sharding.auto_axes(
        lambda x: lax.with_sharding_constraint(x, spec),
        axes=mesh.explicit_axes,
        out_sharding=_restrict_spec(mesh.explicit_axes, spec),
    )
    return constrained(x)


def _has_unit_mesh_axis(x: jax.Array) -> bool:
    """Return whether an array's type names an Explicit mesh axis of size 1.

    That shards nothing, but JAX refuses to flatten such a leaf.
    """
    sharding = jax.typeof(x).sharding
    return any(sharding.mesh.shape[name] == 1 for name in jax.tree.leaves(tuple(sharding.spec)))


def _reshard_to_axes(axes: Collection[str], x: jax.Array) -> jax.Array:
    """Reshard `x` so that its type names no mesh axes other than `axes`."""
    return jax.sharding.reshard(x, _restrict_spec(axes, jax.typeof(x).sharding.spec))


def _reshard_like(x: jax.Array, like: jax.Array) -> jax.Array:
    return jax.sharding.reshard(x, jax.typeof(like).sharding.spec)
