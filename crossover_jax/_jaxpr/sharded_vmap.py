"""Refuses gossip under a `vmap` whose axis is sharded over devices.

Under `vmap`, a `ppermute` is a gather. If the mapped axis is sharded, XLA compiles that to an all-reduce of all
workers' messages. Only a primitive's batching rule can see how the `vmap` around it was called.
"""

from typing import Any

from jax import lax
from jax.extend import core
from jax.interpreters import batching, mlir

from crossover_jax._base.axes import OUTSIDE_STEP, STEP_CONTEXT, is_simulated


def refuse_sharded_vmap(axis: str) -> None:
    """Raise `ValueError` if the caller's own `vmap` binds `axis`, and shards it."""
    if STEP_CONTEXT.get() is OUTSIDE_STEP and is_simulated(axis):
        _probe.bind(lax.axis_index(axis), axis=axis)


def _check_vmap(vmap: Any, operands: Any, dimensions: Any, *, axis: str) -> tuple[Any, Any]:
    """Look at one enclosing `vmap`. That of the workers also removes the probe from the program."""
    if vmap.name != axis:
        return _probe.bind(*operands, axis=axis), dimensions[0]
    if sharded_over := vmap.spmd_name or vmap.explicit_mesh_axis:
        raise ValueError(
            f"gossip needs a mesh axis or a `vmap` on one device, got a `vmap` of {axis!r} that is sharded over "
            f"{sharded_over}: it would all-reduce the messages. Replace it by `per_worker(step, mesh)`, and give a "
            "model that holds its mesh `inner_mesh(mesh)`."
        )
    return operands[0], dimensions[0]


_probe = core.Primitive("crossover_jax_vmap_probe")  # the identity
_probe.def_impl(lambda x, axis: x)
_probe.def_abstract_eval(lambda x, axis: x)
mlir.register_lowering(_probe, lambda context, x, axis: [x])
batching.fancy_primitive_batchers[_probe] = _check_vmap
