"""What a program of one worker does, read from its trace: the bytes that it sends, and its floating-point operations.

A function is traced on the values or shapes of one worker, not run. The body of a `scan` counts as often as it runs,
the body of a `while` once, and a conditional as its most expensive branch.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
from jax.extend import core
from jax.sharding import AbstractMesh
from jax.sharding import PartitionSpec as P

Equation = Any  # `jax.extend.core.JaxprEqn`, whose declared types do not know shapes
_FREE = ("axis_index", "pvary")  # primitives that name an axis but send nothing
_WITH_BODIES = ("jit", "remat2", "checkpoint", "scan", "while", "cond", "custom_jvp_call", "custom_vjp_call")


def trace_worker(function: Callable[..., Any], *args: Any, axes: dict[str, int]) -> core.ClosedJaxpr:
    """The jaxpr of `function` as one worker of a mesh runs it, with the arrays that it reads as its constants.

    `axes` has the names and sizes of the axes that `function` expects around it. The devices need not exist.

    >>> import jax.numpy as jnp
    >>> traced = trace_worker(lambda x: jax.lax.pmean(x, "worker"), jnp.zeros(3), axes={"worker": 4})
    >>> [eqn.primitive.name for eqn in traced.eqns]
    ['psum', 'div']
    """
    if not axes:
        return jax.make_jaxpr(function)(*args)
    mesh = AbstractMesh((*axes.values(),), (*axes,))
    # Only `shard_map` makes axes manual, by which an exchange tells a mesh from `vmap`. Without replication types, as
    # in `per_worker`, a trace has no casts between them.
    on_mesh = jax.shard_map(function, mesh=mesh, in_specs=P(), out_specs=P(), check_vma=False)
    with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):  # a mesh of the caller's (`set_mesh`) would be refused
        outer = jax.make_jaxpr(on_mesh)(*jax.tree.map(_without_place, args))
    (eqn,) = outer.eqns
    # What the function closes over enters the body as arguments, which the outer jaxpr alone knows to be constants.
    values = dict(zip(outer.jaxpr.constvars, outer.consts, strict=True))
    held = {v: values[o] for v, o in zip(eqn.params["jaxpr"].invars, eqn.invars, strict=True) if o in values}
    free = [v for v in eqn.params["jaxpr"].invars if v not in held]
    return core.ClosedJaxpr(eqn.params["jaxpr"].replace(constvars=[*held], invars=free), [*held.values()])


def wire_bytes(function: Callable[..., Any], *args: Any, axis: str = "worker", num_workers: int) -> float:
    """Bytes that one worker sends over `axis` in one call of `function`, averaged over the workers.

    A permute counts its message for each pair that is not a fixed point, an all-reduce 2 (n − 1)/n times its operand,
    as on a ring. A Python integer as `step` saves `gossip` a conditional. Unknown collectives: `ValueError`.

    >>> import jax.numpy as jnp
    >>> from crossover_jax.exchange.mixing import average
    >>> wire_bytes(lambda x: average()(x, 0), jnp.zeros(100), num_workers=4)
    600.0
    """
    return total(trace_worker(function, *args, axes={axis: num_workers}).jaxpr, partial(sent_bytes, axis, num_workers))


def operations(function: Callable[..., Any], *args: Any, axes: dict[str, int] | None = None) -> float:
    """Floating-point operations of the matrix products and convolutions in one call of `function`.

    `function` is traced on values or shapes, not run; `axes` gives the names and sizes of the axes that it expects. A
    multiply-add counts as 2. The body of a `scan` counts once per iteration (unlike in XLA's own cost analysis), and
    that of a `while` once. Recomputation for a gradient counts again. Of a conditional, only the most expensive branch
    counts.

    >>> import jax.numpy as jnp
    >>> operations(lambda x: x @ x, jnp.zeros((10, 10)))
    2000.0
    """
    return total(trace_worker(function, *args, axes=axes or {}).jaxpr, _multiplications)


def _multiplications(eqn: Equation) -> float:
    params = eqn.params
    if eqn.primitive.name == "dot_general":
        (contracted, _), _ = params["dimension_numbers"]
        return 2.0 * eqn.outvars[0].aval.size * math.prod(eqn.invars[0].aval.shape[d] for d in contracted)
    if eqn.primitive.name == "conv_general_dilated":
        kernel = eqn.invars[1].aval
        taps = kernel.size / kernel.shape[params["dimension_numbers"].rhs_spec[0]]
        return 2.0 * eqn.outvars[0].aval.size * taps / math.prod(params["lhs_dilation"])  # inserted zeros cost nothing
    return 0.0


def _without_place(x: Any) -> Any:
    if not hasattr(x, "sharding"):
        return x
    return jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=getattr(x, "weak_type", False))


def total(jaxpr: core.Jaxpr, cost: Callable[[Equation], float]) -> float:
    """The sum of `cost(eqn)` over the equations of a jaxpr and of all jaxprs in it, as often as they run."""
    summed = 0.0
    for eqn in jaxpr.eqns:
        inside = [total(inner, cost) for inner in inner_jaxprs(eqn.params)]
        if eqn.primitive.name == "cond":
            summed += max(inside)
        else:
            summed += cost(eqn) + sum(inside) * (eqn.params["length"] if eqn.primitive.name == "scan" else 1)
    return summed


def inner_jaxprs(params: dict[str, Any]) -> Iterator[core.Jaxpr]:
    """The jaxprs in jit, remat, loops, `shard_map` and functions with custom rules, whatever the parameter's name.

    Derivative rules are not included: they are functions until somebody differentiates.
    """
    for value in params.values():
        for inner in value if isinstance(value, list | tuple) else [value]:
            if isinstance(inner, core.ClosedJaxpr | core.Jaxpr):
                yield inner.jaxpr if isinstance(inner, core.ClosedJaxpr) else inner


def contains(equation: Equation, matches: Callable[[Equation], bool]) -> bool:
    """Whether the equation matches, or any inside it."""
    inside = (inner for jaxpr in inner_jaxprs(equation.params) for inner in jaxpr.eqns)
    return matches(equation) or any(contains(inner, matches) for inner in inside)


def map_bodies(rewrite: Callable[[core.Jaxpr], core.Jaxpr], equation: Equation) -> Equation:
    """A call, loop or conditional with its jaxprs rewritten. Kernels and a `shard_map` stay as they are."""
    if equation.primitive.name not in _WITH_BODIES:
        return equation

    def rewritten(value: Any) -> Any:
        if isinstance(value, core.Jaxpr):
            return rewrite(value)
        if isinstance(value, core.ClosedJaxpr):
            return core.ClosedJaxpr(rewrite(value.jaxpr), value.consts)
        return tuple(map(rewritten, value)) if type(value) is tuple else value

    return equation.replace(params={name: rewritten(value) for name, value in equation.params.items()})


def sent_bytes(axis: str, n: int, eqn: Equation) -> float:
    """The bytes that one of `n` workers sends over `axis` in this equation, on average."""
    name, params = eqn.primitive.name, eqn.params
    if axis not in axes_of(params) or name in _FREE:
        return 0.0
    size = sum(v.aval.size * v.aval.dtype.itemsize for v in eqn.invars)
    if name == "ppermute":
        return size * sum(i != j for i, j in params["perm"]) / n
    if name.startswith(("psum", "pmax", "pmin")):
        groups = params.get("axis_index_groups") or [range(n)]
        return size * 2 * (n - len(groups)) / n
    if name.startswith("all_gather"):
        return float(size * (n - 1))
    if name == "all_to_all":
        return size * (n - 1) / n
    known = "ppermute, psum, pmax, pmin, all_gather and all_to_all"
    raise ValueError(f"`wire_bytes` knows {known}, got {name} over axis {axis!r}.")


def axes_of(params: dict[str, Any]) -> frozenset[str]:
    """The axes that a primitive communicates over."""
    names = params.get("axes", params.get("axis_name", ()))
    return frozenset(n for n in (names if isinstance(names, tuple) else (names,)) if isinstance(n, str))
