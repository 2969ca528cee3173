"""Inspects jaxprs: the jaxprs nested in their equations, and the axes over which they communicate."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
from jax.extend import core, source_info_util

# These are `Any` because JAX's annotations give an `aval` no shape, and only some releases have a separate class for a
# jaxpr with constants.
Program = Any  # a `Jaxpr` or a `ClosedJaxpr`
Equation = Any  # a `JaxprEqn`

# The primitives whose bodies are ordinary programs. Kernels, a `shard_map` and whatever JAX adds are not among them.
CALLS = ("jit", "closed_call", "eval_jaxpr")
CHECKPOINTS = ("remat2", "checkpoint")
WITH_CUSTOM_DERIVATIVE = ("custom_jvp_call", "custom_vjp_call")  # their rules are traced only when they are needed
CONTROL_FLOW = ("scan", "while", "cond")
WITH_BODIES = (*CALLS, *CHECKPOINTS, *WITH_CUSTOM_DERIVATIVE, *CONTROL_FLOW)


def open_jaxpr(program: Program) -> Any:
    """Return the plain `Jaxpr` of a `Jaxpr` or `ClosedJaxpr`."""
    return getattr(program, "jaxpr", program)


def is_jaxpr(value: Any) -> bool:
    return isinstance(value, core.Jaxpr | core.ClosedJaxpr)


def is_literal(operand: Any) -> bool:
    return isinstance(operand, core.Literal)


def is_reference(variable: Any) -> bool:
    """Return whether a jaxpr variable is a mutable `jax.Ref`."""
    return hasattr(variable.aval, "inner_aval")


def is_high_level(equation: Equation) -> bool:
    """Return whether JAX expands an equation into plain primitives only while lowering.

    An example is `checkpoint` under `jax_remat3`.
    """
    return "_prim" in equation.params


def expand_high_level(equation: Equation, axes: Mapping[str, int] | None = None) -> Program:
    """Expand a high-level equation into a jaxpr of plainer ones. `axes` are the named axes that nothing binds."""

    def expand(*operands: Any) -> list[Any]:
        return equation.primitive.to_lojax(*operands, **equation.params)

    with equation.ctx.manager:
        return jax.make_jaxpr(expand, axis_env=list((axes or {}).items()))(*(x.aval for x in equation.invars))


def parameters(equation: Equation) -> dict[str, Any]:
    """Return the equation's parameters. A high-level one keeps them in an object."""
    return equation.params["_prim"].params if is_high_level(equation) else equation.params


def bodies(equation: Equation) -> list[Program]:
    """Return the jaxprs nested in an equation: a call, loop, conditional, kernel or function with custom rules.

    Derivative rules are not among them: they are functions until somebody differentiates. Raises `ValueError` for a
    high-level equation that shows no program and cannot be expanded, since it may hide a collective.
    """
    programs = []
    for parameter in parameters(equation).values():
        for value in parameter if isinstance(parameter, list | tuple) else [parameter]:
            value = value.jaxpr if isinstance(value, jax.stages.Traced) else value
            if is_jaxpr(value):
                programs.append(value)
    if programs or not is_high_level(equation):
        return programs
    try:
        return [expand_high_level(equation)]
    except Exception as error:
        raise ValueError(
            f"`{type(equation.params['_prim']).__name__}` at {source_line(equation)} must show whether it communicates "
            f"between workers, but expanding it fails ({error}): keep collectives outside of it."
        ) from error


def equations(program: Program) -> Iterator[Equation]:
    """Yield all equations of a jaxpr, including those of nested jaxprs."""
    for equation in program.eqns:
        yield equation
        for body in bodies(equation):
            yield from equations(body)


def contains(equation: Equation, matches: Callable[[Equation], bool]) -> bool:
    """Return whether an equation, or any equation nested in it, satisfies `matches`."""
    return matches(equation) or any(matches(inner) for body in bodies(equation) for inner in equations(body))


def find_last_uses(program: Program) -> dict[Any, int]:
    """Map each variable to the position of the last equation that reads it. Results are read after all equations."""
    readings = [*(equation.invars for equation in program.eqns), open_jaxpr(program).outvars]
    return {x: position for position, operands in enumerate(readings) for x in operands if not is_literal(x)}


def named_axes(equation: Equation) -> frozenset[str]:
    """Return the named axes that an equation itself uses, not counting nested jaxprs.

    They are in its parameters, or in its effects if it has no body.
    """
    names = equation.params.get("axes", equation.params.get("axis_name", ()))
    names = names if isinstance(names, tuple) else (names,)
    if equation.effects and not bodies(equation):
        names += tuple(effect.name for effect in equation.effects if is_axis_effect(effect))
    return frozenset(name for name in names if isinstance(name, str))


def is_axis_effect(effect: Any) -> bool:
    """Return whether an effect is JAX's record that a named axis is used."""
    return type(effect).__name__ == "NamedAxisEffect"


def total_cost(equation: Equation, cost: Callable[[Equation], float]) -> float:
    """Sum `cost` over an equation and its nested jaxprs.

    A scan's body counts as often as it runs, and of a conditional the most expensive branch counts.
    """
    inside = [sum(total_cost(inner, cost) for inner in body.eqns) for body in bodies(equation)]
    if equation.primitive.name == "cond":
        return max(inside)
    return cost(equation) + (sum(inside) * parameters(equation).get("length", 1) if inside else 0.0)


def scan_arguments(equation: Equation) -> tuple[int, int]:
    """Return the number of a scan's constant operands, and the number of its carried ones."""
    if "num_carry" in equation.params:  # until JAX 0.10
        return equation.params["num_consts"], equation.params["num_carry"]
    consts, carried, _ = equation.params["ft_in"].unpack()
    return len(consts), len(carried)


def source_line(equation: Equation) -> str:
    """Return the file, line and function outside of JAX that made the equation."""
    return source_info_util.summarize(equation.source_info)
