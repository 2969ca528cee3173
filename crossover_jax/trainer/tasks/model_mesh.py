"""Runs model code that was written for a mesh of its own inside a worker, whose mesh has other axes or does not exist.

The code is traced under its own axis names, each of size 1. That is its program for one device, in which sharding
constraints, `out_sharding` and `shard_map` change no value. It is replayed without them, and the compiler partitions it
by the specs of the weights and the batch, as it does any other task.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.extend import core
from jax.sharding import AbstractMesh, NamedSharding

PyTree = Any
NO_MESH = AbstractMesh((), ())
IDENTITIES = ("sharding_constraint", "reshard", "pvary", "psum_invariant")
CALLS = ("jit", "closed_call")
WITH_OWN_DERIVATIVE = ("custom_jvp_call", "custom_vjp_call", "shard_map")


def mesh_of(arrays: PyTree) -> AbstractMesh:
    """The current mesh, or else one that the arrays lie on, with axes of size 1. Empty if there is none."""
    meshes = [jax.sharding.get_abstract_mesh()]
    meshes += [jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(arrays) if isinstance(leaf, jax.Array)]
    for mesh in meshes:
        if not mesh.empty:
            return AbstractMesh((1,) * len(mesh.axis_names), mesh.axis_names, mesh.axis_types)
    return NO_MESH


def without_mesh(function: Callable, mesh: AbstractMesh, *, is_differentiable: bool = True) -> Callable:
    """A function of pytrees of arrays that needs `mesh`, as one that runs under any mesh or none."""
    if mesh.empty:
        return function

    def replayed(*args: PyTree) -> PyTree:
        shapes = jax.tree.map(lambda leaf: _unsharded(jax.typeof(leaf)), args)
        with _using(mesh):
            trace, result = jax.make_jaxpr(function, return_shape=True)(*shapes)
        outputs = _replay(trace, mesh if is_differentiable else None, *jax.tree.leaves(args))
        return jax.tree.unflatten(jax.tree.structure(result), outputs)

    return replayed


def under_axes(function: Callable[[], PyTree], names: Sequence[str]) -> PyTree:
    """What `function` returns where these axis names are bound, each with size 1."""
    if not names:
        return function()
    mapped = jax.vmap(partial(under_axes, function, names[1:]), axis_name=names[0], axis_size=1)
    return jax.tree.map(lambda leaf: leaf[0], mapped())


@contextlib.contextmanager
def _using(mesh: AbstractMesh) -> Iterator[None]:
    with (
        jax.sharding.use_abstract_mesh(NO_MESH),  # JAX refuses to go straight to a mesh of another size
        jax.sharding.use_abstract_mesh(mesh),
        jax.remove_size_one_mesh_axis_from_type(bool(mesh.explicit_axes)),  # so no array's type needs a spec
    ):
        yield


def _unsharded(aval: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _replay(trace: Any, mesh: AbstractMesh | None, *args: Any) -> list[Any]:
    """Evaluate an open or closed jaxpr. `mesh` is that for derivative rules; None if none will be needed."""
    jaxpr = getattr(trace, "jaxpr", trace)
    constants = map(_constant, getattr(trace, "consts", ()), jaxpr.constvars)
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], [*constants, *args], strict=True))

    def read(variable: Any) -> Any:
        return _constant(variable.val, variable) if isinstance(variable, core.Literal) else values[variable]

    for equation in jaxpr.eqns:
        outputs = _apply(equation, mesh, *map(read, equation.invars))
        values.update(zip(equation.outvars, outputs, strict=True))
    return [read(variable) for variable in jaxpr.outvars]


def _constant(value: Any, variable: Any) -> Any:
    """A constant without its type, which names the model's mesh."""
    if isinstance(value, jax.core.Tracer) or jax.dtypes.issubdtype(variable.aval.dtype, jax.dtypes.prng_key):
        return value
    return np.asarray(value, variable.aval.dtype)


def _apply(equation: core.JaxprEqn, mesh: AbstractMesh | None, *operands: Any) -> list[Any]:
    primitive = equation.primitive
    if primitive.name in IDENTITIES:
        return list(operands)
    if primitive.name in WITH_OWN_DERIVATIVE and mesh is not None:
        return _with_derivative(equation, mesh)(*operands)
    if primitive.name in CALLS + WITH_OWN_DERIVATIVE:
        body = equation.params.get("call_jaxpr") or equation.params["jaxpr"]
        axes = equation.params["mesh"].axis_names if primitive.name == "shard_map" else ()
        return under_axes(partial(_replay, body, mesh, *operands), axes)
    if primitive.name == "pallas_call":
        raise ValueError(
            "a Pallas kernel cannot be moved from the model's mesh to a worker's: choose the model's plain JAX "
            "implementation, or build it and the task without a mesh and give each worker one device."
        )
    outputs = primitive.bind(*operands, **{name: _parameter(value, mesh) for name, value in equation.params.items()})
    return list(outputs) if primitive.multiple_results else [outputs]


def _parameter(value: Any, mesh: AbstractMesh | None) -> Any:
    if isinstance(value, NamedSharding):
        return None
    if type(value) is tuple:  # the branches of a conditional
        return tuple(_parameter(item, mesh) for item in value)
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*_parameter(tuple(value), mesh))
    if isinstance(value, core.Jaxpr | core.ClosedJaxpr):
        jaxpr: Any = getattr(value, "jaxpr", value)
        trace = jax.make_jaxpr(partial(_replay, value, mesh))(*(_unsharded(operand.aval) for operand in jaxpr.invars))
        return trace if isinstance(value, core.ClosedJaxpr) else trace.jaxpr
    return value


def _with_derivative(equation: core.JaxprEqn, mesh: AbstractMesh) -> Callable:
    """Derivative rules are the model's code too, and are traced only later. So they also need its mesh."""
    primitive = equation.primitive

    def original(*operands: Any) -> list[Any]:
        return list(primitive.bind(*operands, **primitive.get_bind_params(equation.params)))

    def forward(*operands: Any) -> list[Any]:
        return _apply(equation, None, *operands)

    def backward(operands: tuple[Any, ...], cotangents: list[Any]) -> tuple[Any, ...]:
        gradients = jax.vjp(original, *operands)[1](cotangents)
        return tuple(None if gradient.dtype == jax.float0 else gradient for gradient in gradients)

    function = jax.custom_vjp(forward)
    function.defvjp(
        lambda *operands: (forward(*operands), operands), without_mesh(backward, mesh, is_differentiable=False)
    )
    return function
