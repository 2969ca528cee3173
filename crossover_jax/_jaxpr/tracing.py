"""Traces one worker's function without devices, and tells which trace is running."""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend import core
from jax.sharding import AbstractMesh
from jax.sharding import PartitionSpec as P

from crossover_jax._base import marks
from crossover_jax._base.axes import set_temporarily
from crossover_jax._jaxpr.reading import Program, open_jaxpr


def trace_worker(function: Callable[..., Any], *args: Any, axes: dict[str, int]) -> Program:
    """Trace `function` to the jaxpr that one worker of a mesh runs, with the arrays that it reads as constants.

    `axes` has the names and sizes of the axes that `function` expects around it. The devices need not exist.

    >>> import jax.numpy as jnp
    >>> traced = trace_worker(lambda x: jax.lax.pmean(x, "worker"), jnp.zeros(3), axes={"worker": 4})
    >>> [eqn.primitive.name for eqn in traced.eqns]
    ['psum', 'div']
    """
    if not axes:
        return jax.make_jaxpr(function)(*args)
    mesh = AbstractMesh((*axes.values(),), (*axes,))
    # An exchange recognizes a mesh by its manual axes, which only `shard_map` creates. As in `per_worker`,
    # `check_vma=False` keeps casts between varying and replicated types out of the jaxpr.
    on_mesh = jax.shard_map(function, mesh=mesh, in_specs=P(), out_specs=P(), check_vma=False)
    # The caller's `set_mesh` is suspended, because it would conflict with this mesh. Markers are turned off, because
    # resynchronizing a state is not part of a step's normal cost.
    with jax.sharding.use_abstract_mesh(AbstractMesh((), ())), set_temporarily(marks.ARE_NEEDED, False):
        outer = jax.make_jaxpr(on_mesh)(*jax.tree.map(_unsharded_shape, args))
    (eqn,) = outer.eqns
    # `shard_map` passes closed-over arrays to its body as arguments. Turn them back into constants.
    values = dict(zip(open_jaxpr(outer).constvars, outer.consts, strict=True))
    consts = {v: values[o] for v, o in zip(eqn.params["jaxpr"].invars, eqn.invars, strict=True) if o in values}
    invars = [v for v in eqn.params["jaxpr"].invars if v not in consts]
    return core.ClosedJaxpr(eqn.params["jaxpr"].replace(constvars=[*consts], invars=invars), [*consts.values()])


def _unsharded_shape(x: Any) -> Any:
    """Replace an array by its shape and dtype, without its sharding."""
    if not hasattr(x, "sharding"):
        return x
    return jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=getattr(x, "weak_type", False))


def current_trace() -> Any:
    """Return a value that is equal for all code that runs in one trace, and differs inside a nested `jit`."""
    return core.get_opaque_trace_state()


def is_tracing() -> bool:
    """Return whether the caller runs under a JAX transformation, such as `jit`."""
    trace = current_trace()
    with jax.core.eval_context():
        return trace != current_trace()
