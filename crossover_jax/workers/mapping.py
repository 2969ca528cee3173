"""Maps the step of one worker over all: by `shard_map` on a mesh, by `vmap` on one device, or by both.

Throughout, `own` holds the arguments with a leading axis of workers, and `shared` the replicated ones.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.axes import DEVICE_AXIS, LOCAL_AXIS, Axis
from crossover_jax._base.leaves import PyTree
from crossover_jax._jaxpr.axis_names import remove_unit_axes
from crossover_jax._jaxpr.chunks import chunk_workers
from crossover_jax._jaxpr.reading import Program
from crossover_jax._jaxpr.tracing import is_tracing
from crossover_jax.backends.auto_axes import with_inner_auto_axes
from crossover_jax.backends.placement import without_set_mesh
from crossover_jax.workers.arguments import Place
from crossover_jax.workers.batches import call_with_sharded_batches
from crossover_jax.workers.collectives import rewrite_collectives, worker_index
from crossover_jax.workers.mesh import SharedDevices

ChunkSize = int | Literal["auto"] | None


class Binding(NamedTuple):
    """What one worker's step needs from the mapping around it."""

    index: Callable[[], Any]  # returns this worker's index
    adapt: Callable[[Program], Program] = lambda step: step  # rewrites the traced step for this mapping
    unbound_axes: tuple[tuple[str, int], ...] = ()  # names and sizes of axes that `adapt` removes


# (binding, arguments that differ between workers, shared arguments) -> results
OneWorker = Callable[[Binding, PyTree, PyTree], PyTree]


def map_over_mesh(
    step: OneWorker, own: PyTree, shared: PyTree, axes: tuple[str, ...], mesh: Mesh, batches: Mapping[Place, int]
) -> PyTree:
    """Run one worker's step on all workers of a mesh, by `shard_map`.

    `batches` maps each batch argument to the dimension along which it is sharded over a worker's devices.
    """
    worker_step: Any = partial(with_inner_auto_axes, step, Binding(partial(lax.axis_index, axes)))
    axis = axes if len(axes) > 1 else axes[0]
    own = _shard_leading_axis(own, mesh, axis)
    if batches:
        worker_step = partial(call_with_sharded_batches, worker_step, batches)

    def without_worker_axis(own, shared):
        result = worker_step(jax.tree.map(lambda x: x[0], own), shared)
        return jax.tree.map(lambda x: jnp.expand_dims(x, 0), result)

    return _shard_map(without_worker_axis, mesh, axis, set(axes))(own, shared)


def map_on_one_device(
    step: OneWorker, own: PyTree, shared: PyTree, axes: tuple[str, ...], sizes: tuple[int, ...], chunk_size: ChunkSize
) -> PyTree:
    """Run one worker's step for all workers on a single device, by `vmap`."""
    if math.prod(sizes) == 1 and not jax.debug_nans.value:  # `debug_nans` reruns the step, and needs its axes bound
        return _run_single_worker(step, own, shared, axes)
    worker_step = partial(step, Binding(partial(lax.axis_index, axes), partial(_apply_chunk_size, axes, chunk_size)))
    for name, size in reversed(list(zip(axes, sizes, strict=True))):
        worker_step = jax.vmap(worker_step, axis_name=name, axis_size=size, in_axes=(0, None))
    own = jax.tree.map(lambda x: x.reshape(*sizes, *x.shape[1:]), own)
    return jax.tree.map(lambda x: x.reshape(math.prod(sizes), *x.shape[len(sizes) :]), worker_step(own, shared))


def map_on_shared_devices(
    step: OneWorker, own: PyTree, shared: PyTree, axis: str, workers: SharedDevices, chunk_size: ChunkSize
) -> PyTree:
    """Run one worker's step for several workers on each device, by `vmap` inside `shard_map`."""

    def adapt(program: Program) -> Program:
        return _apply_chunk_size((LOCAL_AXIS,), chunk_size, rewrite_collectives(program, axis))

    worker_step = partial(step, Binding(worker_index, adapt, ((axis, workers.num_workers),)))
    block = jax.vmap(worker_step, axis_name=LOCAL_AXIS, axis_size=workers.per_device, in_axes=(0, None))
    # The mesh axis is renamed. If it kept the worker axis's name, a collective that was not rewritten would still run,
    # and silently leave out most workers.
    mesh = Mesh(workers.mesh.devices, (DEVICE_AXIS,))
    # A program with cuDNN's attention or a callback may have only one concrete mesh, that of its arguments. So the
    # renamed mesh is abstract, with two exceptions: in eager mode, and under `set_mesh`, where JAX would substitute the
    # caller's mesh.
    is_abstract = is_tracing() and jax.sharding.get_abstract_mesh().empty
    with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):  # a mesh of the caller's (`set_mesh`) would be refused
        return _shard_map(block, mesh.abstract_mesh if is_abstract else mesh, DEVICE_AXIS, {DEVICE_AXIS})(own, shared)


def without_callers_mesh(step: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a compiled step so that it ignores the mesh that `jax.set_mesh` has set."""

    def call(*args: Any, **kwargs: Any) -> Any:
        with without_set_mesh():
            return step(*args, **kwargs)

    return call


def _run_single_worker(step: OneWorker, own: PyTree, shared: PyTree, axes: tuple[str, ...]) -> PyTree:
    """Run the step of a sole worker, with only its collectives under `vmap`.

    So the step may have operations that `vmap` refuses, such as `ragged_dot`.
    """
    binding = Binding(lambda: 0, partial(remove_unit_axes, names=axes), tuple((name, 1) for name in axes))
    result = step(binding, jax.tree.map(lambda x: x[0], own), shared)
    return jax.tree.map(lambda x: jnp.expand_dims(x, 0), result)


def _apply_chunk_size(axes: tuple[str, ...], chunk_size: ChunkSize, step: Program) -> Program:
    """Rewrite a traced step so that simulated workers compute in chunks, unless `chunk_size` is None."""
    if chunk_size is None:
        return step
    return chunk_workers(step, axes, None if chunk_size == "auto" else chunk_size)


def _shard_map(function: Callable, mesh: Mesh | AbstractMesh, axis: Axis, names: set[str]) -> Callable:
    """Wrap `function(per_worker_args, replicated_args)` in a `shard_map` over the workers' axis."""
    # With types that track which values vary between workers (`check_vma`), a mesh would differ from `vmap`: loops and
    # conditionals that start from constants are errors there, and gradients of replicated values are summed.
    return jax.shard_map(
        function, mesh=mesh, in_specs=(P(axis), P()), out_specs=P(axis), axis_names=names, check_vma=False
    )


def _shard_leading_axis(tree: PyTree, mesh: Mesh, axis: Axis) -> PyTree:
    """Shard the leading axis of each leaf over the workers, if the mesh has Explicit axes.

    On Explicit axes an argument's type must say where its workers lie, and the type of a numpy array does not.
    """
    if AxisType.Explicit not in mesh.axis_types:
        return tree

    def place(x):
        spec = jax.typeof(x).sharding.spec
        return x if spec[0] in (axis, (axis,)) else jax.sharding.reshard(x, NamedSharding(mesh, P(axis, *spec[1:])))

    return jax.tree.map(place, tree)
