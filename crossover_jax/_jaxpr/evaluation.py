"""Evaluates a jaxpr, either normally or with a custom interpreter for its equations."""

from collections.abc import Callable, Sequence
from typing import Any

from jax.extend import core

from crossover_jax._jaxpr.reading import Equation, Program, find_last_uses, is_literal, open_jaxpr


def as_function(program: Program) -> Callable[..., list[Any]]:
    """Turn a jaxpr into a function of arrays."""
    return core.jaxpr_as_fun(core.ClosedJaxpr(open_jaxpr(program), getattr(program, "consts", [])))


def bind(equation: Equation, *operands: Any, **params: Any) -> list[Any]:
    """Evaluate a jaxpr equation on these operands, with `params` overriding its own."""
    primitive = equation.primitive
    results = primitive.bind(*operands, **primitive.get_bind_params({**equation.params, **params}))
    return list(results) if primitive.multiple_results else [results]


def evaluate(
    program: Program,
    arguments: Sequence[Any],
    apply: Callable[..., Sequence[Any]],
    constant: Callable[[Any, Any], Any] = lambda value, variable: value,
) -> list[Any]:
    """Interpret a jaxpr on values of any kind, with `apply(equation, *operands)` computing each equation.

    `constant(value, variable)` converts a literal or a constant to the interpreter's kind of value. It gets
    `value=None` for a constant whose value is unknown.
    """
    jaxpr = open_jaxpr(program)
    known = dict(zip(jaxpr.constvars, getattr(program, "consts", ()), strict=False))
    values = {variable: constant(known.get(variable), variable) for variable in jaxpr.constvars}
    values.update(zip(jaxpr.invars, arguments, strict=True))

    def read(operand: Any) -> Any:
        return constant(operand.val, operand) if is_literal(operand) else values[operand]

    last_uses = find_last_uses(jaxpr)
    for position, equation in enumerate(jaxpr.eqns):
        values.update(zip(equation.outvars, apply(equation, *map(read, equation.invars)), strict=True))
        for operand in equation.invars:
            if not is_literal(operand) and last_uses[operand] == position:
                values.pop(operand, None)  # an array's memory is freed
    return [read(result) for result in jaxpr.outvars]
