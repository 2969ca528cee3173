"""Lets a step name its mesh, and explains JAX's errors for a step that names the wrong one."""

import contextlib
from collections.abc import Iterator

from jax.sharding import AxisType, Mesh

from crossover_jax._base.axes import Axis, all_axes

# JAX has no classes for these errors, so they are recognized by their words.
ADVICE = {
    "should match the mesh passed to shard_map": (
        "a `jax.shard_map` in `step` must get the mesh of one worker, got another: give the model "
        "`crossover_jax.inner_mesh(mesh)`, or leave out `mesh=`."
    ),
    "mesh should be the same across the entire program": (
        "a step with `custom_partitioning`, as in cuDNN's attention, must name no mesh of devices but that of "
        "all workers, got another: give the model `crossover_jax.inner_mesh(mesh).abstract_mesh`."
    ),
    "contains a manual axes": (
        "a sharding in `step` must name only axes inside a worker, got one with the workers' axis. If it is in "
        "`jax.jit(in_shardings=..., out_shardings=...)`, pass the function without its `jit`, name the batch in "
        "`split`, and give the state's PartitionSpecs to `copies` and `out_specs`. Remove the axis from constraints."
    ),
}


def inner_mesh(mesh: Mesh, axis: Axis = "worker") -> Mesh:
    """Return the mesh as one worker's step sees it, for a model that calls `jax.shard_map(kernel, mesh=mesh)`.

    The model's PartitionSpecs name only the axes inside a worker. `copies` and `per_worker` still take `mesh` itself.
    In a step with cuDNN's attention, JAX allows no second mesh of devices: pass on `.abstract_mesh`.

    Args:
      mesh: the mesh of all workers, as from `make_mesh`.
      axis: the mesh axis of the workers, or both axes of two levels.

    Returns:
      A mesh of the same devices and axes, in which the workers' axis is Manual.

    >>> import crossover_jax as cj, jax
    >>> mesh = cj.make_mesh(2, {"model": 2}, devices=jax.devices()[:4])
    >>> total = lambda x: jax.lax.psum(x, "model")
    >>> kernel = jax.shard_map(total, mesh=inner_mesh(mesh), in_specs=jax.P("model"), out_specs=jax.P())
    >>> cj.per_worker(kernel, mesh, donate=False)(jax.numpy.array([[1, 2], [3, 4]])).tolist()
    [[3], [7]]
    """
    types = dict(zip(mesh.axis_names, mesh.axis_types, strict=True))
    if not types.keys() >= set(all_axes(axis)):
        raise ValueError(f"`axis` must be among the mesh's axes {mesh.axis_names}, got {axis!r}: name that of workers.")
    types |= dict.fromkeys(all_axes(axis), AxisType.Manual)
    return Mesh(mesh.devices, mesh.axis_names, axis_types=tuple(types.values()))


@contextlib.contextmanager
def explain_mesh_errors() -> Iterator[None]:
    """Add what to change to JAX's errors about a mesh or a sharding that does not fit inside a worker."""
    try:
        yield
    except ValueError as error:
        for words, advice in ADVICE.items():
            if words in str(error):
                raise ValueError(f"{advice} JAX says: {error}") from error
        raise
