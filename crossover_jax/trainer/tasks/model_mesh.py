"""Lets model code that was written for its own mesh run inside a worker, which has another mesh or none.

The code is traced under its own axis names, each of size 1. The result is a single-device jaxpr, in which sharding
constraints, `out_sharding` and `shard_map` change no value. That jaxpr is then evaluated ("replayed") without these
operations, and the compiler partitions it by the specs of the weights and the batch, as it does any other task.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, NamedSharding

from crossover_jax._jaxpr.axis_names import call_under_axes
from crossover_jax._jaxpr.evaluation import bind, evaluate
from crossover_jax._jaxpr.reading import (
    CALLS,
    WITH_CUSTOM_DERIVATIVE,
    Equation,
    Program,
    bodies,
    expand_high_level,
    is_high_level,
    is_jaxpr,
    open_jaxpr,
)
from crossover_jax._jaxpr.rewriting import trace_body

PyTree = Any
NO_MESH = AbstractMesh((), ())
IDENTITIES = ("sharding_constraint", "reshard", "pvary", "psum_invariant")
WITH_OWN_DERIVATIVE = (*WITH_CUSTOM_DERIVATIVE, "shard_map")


def find_model_mesh(arrays: PyTree) -> AbstractMesh:
    """Return the current mesh, or else one that the arrays lie on, with axes of size 1. Empty if there is none."""
    meshes = [jax.sharding.get_abstract_mesh()]
    meshes += [jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(arrays) if isinstance(leaf, jax.Array)]
    for mesh in meshes:
        if not mesh.empty:
            return AbstractMesh((1,) * len(mesh.axis_names), mesh.axis_names, mesh.axis_types)
    return NO_MESH


def without_mesh(function: Callable, mesh: AbstractMesh, *, is_differentiable: bool = True) -> Callable:
    """Wrap a function of array pytrees that needs `mesh`, so that it runs under any mesh or none."""
    if mesh.empty:
        return function

    def replayed(*args: PyTree) -> PyTree:
        shapes = jax.tree.map(lambda leaf: _drop_sharding(jax.typeof(leaf)), args)
        with _use_abstract_mesh(mesh):
            trace, result = jax.make_jaxpr(function, return_shape=True)(*shapes)
        outputs = _replay(trace, mesh if is_differentiable else None, *jax.tree.leaves(args))
        return jax.tree.unflatten(jax.tree.structure(result), outputs)

    return replayed


@contextlib.contextmanager
def _use_abstract_mesh(mesh: AbstractMesh) -> Iterator[None]:
    with (
        jax.sharding.use_abstract_mesh(NO_MESH),  # JAX refuses to go straight to a mesh of another size
        jax.sharding.use_abstract_mesh(mesh),
        # Keep the mesh's axes out of the arrays' types, so that no array needs a PartitionSpec.
        jax.remove_size_one_mesh_axis_from_type(bool(mesh.explicit_axes)),
    ):
        yield


def _drop_sharding(aval: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _replay(program: Program, mesh: AbstractMesh | None, *args: Any) -> list[Any]:
    """Evaluate a jaxpr without its sharding operations. `mesh` is for derivative rules; None if none are needed."""
    return evaluate(
        program, args, lambda equation, *operands: _replay_equation(equation, mesh, *operands), _constant_to_numpy
    )


def _constant_to_numpy(value: Any, variable: Any) -> Any:
    """Convert a jaxpr's constant to numpy, since its JAX type names the model's mesh."""
    if isinstance(value, jax.core.Tracer) or jax.dtypes.issubdtype(variable.aval.dtype, jax.dtypes.prng_key):
        return value
    return np.asarray(value, variable.aval.dtype)


def _replay_equation(equation: Equation, mesh: AbstractMesh | None, *operands: Any) -> list[Any]:
    """Evaluate one jaxpr equation without its sharding constraints or `shard_map`."""
    primitive = equation.primitive
    if primitive.name in IDENTITIES:
        return list(operands)
    if (primitive.name in WITH_OWN_DERIVATIVE or is_high_level(equation)) and mesh is not None:
        return _with_derivative(equation, mesh)(*operands)
    if is_high_level(equation):
        return _replay(expand_high_level(equation), mesh, *operands)
    if primitive.name in CALLS + WITH_OWN_DERIVATIVE:
        (body,) = bodies(equation)
        axes = equation.params["mesh"].axis_names if primitive.name == "shard_map" else ()
        return call_under_axes(partial(_replay, body, mesh, *operands), axes)
    if primitive.name == "pallas_call":
        raise ValueError(
            "a Pallas kernel cannot be moved from the model's mesh to a worker's: choose the model's plain JAX "
            "implementation, or build it and the task without a mesh and give each worker one device."
        )
    params = {name: _strip_param_shardings(value, equation, mesh) for name, value in equation.params.items()}
    return bind(equation, *operands, **params)


def _strip_param_shardings(value: Any, equation: Equation, mesh: AbstractMesh | None) -> Any:
    """Remove shardings from an equation's parameter, including the jaxprs inside it."""
    if isinstance(value, NamedSharding):
        return None
    if type(value) is tuple:  # the branches of a conditional
        return tuple(_strip_param_shardings(item, equation, mesh) for item in value)
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*_strip_param_shardings(tuple(value), equation, mesh))
    if is_jaxpr(value):
        shapes = [_drop_sharding(operand.aval) for operand in open_jaxpr(value).invars]
        return trace_body(equation, partial(_replay, value, mesh), shapes)
    return value


def _with_derivative(equation: Equation, mesh: AbstractMesh) -> Callable:
    """Wrap an equation in a `custom_vjp` that traces its derivative rule under the model's mesh.

    A custom derivative rule is model code too and may need the mesh, but JAX traces it only later, when it
    differentiates.
    """

    def forward(*operands: Any) -> list[Any]:
        return _replay_equation(equation, None, *operands)

    def backward(operands: tuple[Any, ...], cotangents: list[Any]) -> tuple[Any, ...]:
        gradients = jax.vjp(partial(bind, equation), *operands)[1](cotangents)
        return tuple(None if gradient.dtype == jax.float0 else gradient for gradient in gradients)

    function = jax.custom_vjp(forward)
    function.defvjp(
        lambda *operands: (forward(*operands), operands), without_mesh(backward, mesh, is_differentiable=False)
    )
    return function
