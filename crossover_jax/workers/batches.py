"""Shards one worker's part of a batch over its devices. Otherwise each device would compute all of it.

On Auto mesh axes, a sharding constraint is enough (`shard_within_worker`). On the Explicit axes of `jax.make_mesh`, a
step that passes `out_sharding` needs a batch whose type is sharded, and JAX rejects such a batch in any other step. So
`call_with_sharded_batches` traces several strategies in turn, and takes the first that type-checks. The strategies
differ only in sharding.
"""

import math
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import numpy as np
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.axes import is_simulated
from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leaves import PyTree, is_key, unwrap_static_leaves, wrap_static_leaves
from crossover_jax.backends.placement import first_process_that_differs
from crossover_jax.workers.arguments import Place

Step = Callable[[PyTree, PyTree], PyTree]  # (per-worker arguments by position or name, replicated arguments) -> results
SHARDING_ERROR_PATTERN = re.compile(r"[Ss]harding|Spec|Auto|Explicit|mesh")  # JAX exports no class for these errors


def shard_within_worker(batch: PyTree, axis: str, dimension: int) -> PyTree:
    """Shard one worker's examples over its devices, along as many Auto axes as divide them evenly."""

    def share(x: jax.Array) -> jax.Array:
        inner = (
            ()
            if is_simulated(axis)
            else _axes_dividing_batch(x.shape[dimension], jax.sharding.get_abstract_mesh().auto_axes)
        )
        spec: list[Any] = [P.UNCONSTRAINED] * x.ndim  # other dimensions may be sharded too, as long sequences are
        spec[dimension] = inner
        return lax.with_sharding_constraint(x, P(*spec)) if inner else x

    return unwrap_static_leaves(jax.tree.map(share, wrap_static_leaves(batch)))


def check_same_batches(batches: Mapping[Place, PyTree], mesh: Mesh | None) -> None:
    """Raise `ValueError` if the processes of a mesh hold different values for a global batch. All must call this."""
    if mesh is None or not mesh.is_multi_process:
        return

    def is_local(x: Any) -> bool:
        is_on_devices = isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer)
        return isinstance(x, np.ndarray) or (is_on_devices and x.is_fully_addressable and not is_key(x))

    for name, batch in sorted(batches.items(), key=lambda item: str(item[0])):
        leaves = list(filter(is_local, jax.tree.leaves(batch)))
        if leaves and first_process_that_differs(leaves, mesh.devices.flat):
            raise ValueError(
                f"argument {name!r} of `split` must be the same global batch on all processes, got batches that "
                "differ, of which each process would train only a part: with one loader per process, leave it out of "
                "`split`, and pass `from_local(batch, workers)` of arrays `[this process's workers, per worker, ...]`."
            )


def reshard_over_workers(batch: PyTree, mesh: Mesh, axes: tuple[str, ...], dimension: int) -> PyTree:
    """Reshard a global batch over the workers' axes if its type shards the examples over other axes.

    It could otherwise not be cut into the workers' parts.
    """
    num_workers = math.prod(mesh.shape[name] for name in axes)

    def place(x: jax.Array) -> jax.Array:
        if not -x.ndim <= dimension < x.ndim or x.shape[dimension] % num_workers:  # `split_among_workers` refuses it
            return x
        names = tuple(jax.tree.leaves(jax.typeof(x).sharding.spec[dimension]))
        if not names or names[: len(axes)] == axes:
            return x
        return jax.sharding.reshard(x, NamedSharding(mesh, _replace_spec_entry(x, dimension, axes)))

    return jax.tree.map(place, batch)


def call_with_sharded_batches(step: Step, dimensions: Mapping[Place, int], own: PyTree, shared: PyTree) -> PyTree:
    """Call a worker's step with its batches sharded over its devices, in the first way that JAX's types allow.

    `dimensions` has the batch dimension of each batch among `own`.
    """
    mesh = jax.sharding.get_abstract_mesh()
    inner = tuple(name for name in mesh.axis_names if name not in mesh.manual_axes)
    used_axes = _axes_in_types((own, shared))
    if not mesh.explicit_axes:
        return _call_on_auto_axes(step, inner, own, shared)
    if _axes_in_types([own[place] for place in dimensions]):  # the caller has already sharded the batches
        return step(own, shared)

    multi_device_axes = tuple(name for name in mesh.explicit_axes if mesh.shape[name] > 1)
    free = tuple(name for name in multi_device_axes if name not in used_axes)
    # If the state uses every axis, as with FSDP, the batch is sharded over one of the same axes.
    choices = [free, *((name,) for name in free or multi_device_axes)]
    strategies = [partial(_call_on_explicit_axes, step, dimensions, axes) for axes in dict.fromkeys(choices) if axes]
    if not used_axes:
        strategies.insert(0, partial(_call_on_auto_axes, step, inner))
    elif free:
        strategies.append(partial(_call_on_auto_axes, step, free))
    errors = []
    for strategy in strategies:
        try:
            return strategy(own, shared)
        except Exception as error:
            if not SHARDING_ERROR_PATTERN.search(f"{type(error).__name__}: {error}"):
                raise
            errors.append(str(error).partition("\n")[0])
    # No strategy applies, so the batch stays replicated within the worker.
    result = step(own, shared)
    if free:
        warn_caller(
            f"all devices along {', '.join(free)} get their worker's whole batch, because JAX refuses the step with a "
            f"shared one. Add an `out_sharding`, or take the automatic axes of `make_mesh`: {errors[0]}"
        )
    return result


def _call_on_explicit_axes(
    step: Step, dimensions: Mapping[Place, int], axes: tuple[str, ...], own: PyTree, shared: PyTree
) -> PyTree:
    """Call the step with its batches resharded over these Explicit axes."""

    def share(x: jax.Array, dimension: int) -> jax.Array:
        return jax.sharding.reshard(
            x, _replace_spec_entry(x, dimension, _axes_dividing_batch(x.shape[dimension], axes))
        )

    batches = {place: jax.tree.map(partial(share, dimension=at), own[place]) for place, at in dimensions.items()}
    return step(own | batches, shared)


def _call_on_auto_axes(step: Step, axes: tuple[str, ...], own: PyTree, shared: PyTree) -> PyTree:
    """Call the step with these mesh axes made Auto. Along the others, arguments and results keep their sharding."""
    mesh = jax.sharding.get_abstract_mesh()
    if set(mesh.explicit_axes) <= set(axes):
        on_axes: Any = jax.sharding.auto_axes(step, axes=axes, out_sharding=P())
        return on_axes(own, shared)

    def on_current_mesh(tree: PyTree) -> PyTree:
        return jax.tree.map(lambda x: jax.sharding.reshard(x, jax.typeof(x).sharding.spec), tree)

    # `auto_axes` would have to know the specs of the results beforehand.
    with jax.sharding.use_abstract_mesh(mesh.update_axis_types(dict.fromkeys(axes, AxisType.Auto))):
        result = step(*on_current_mesh((own, shared)))
    return on_current_mesh(result)


def _axes_dividing_batch(num_examples: int, axes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the longest prefix of the mesh `axes` whose devices divide the examples evenly."""
    while num_examples % math.prod(jax.sharding.get_abstract_mesh().shape[name] for name in axes):
        axes = axes[:-1]
    return axes


def _axes_in_types(tree: PyTree) -> set[str]:
    """Return the mesh axes over which the types of a tree's arrays are sharded."""
    return {name for x in jax.tree.leaves(tree) for name in jax.tree.leaves(tuple(jax.typeof(x).sharding.spec))}


def _replace_spec_entry(x: jax.Array, dimension: int, axes: tuple[str, ...]) -> P:
    """Return the PartitionSpec of `x`, with one dimension sharded over `axes` instead."""
    spec = list(jax.typeof(x).sharding.spec)
    spec[dimension] = axes or None
    return P(*spec)
