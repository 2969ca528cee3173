"""Changes a traced program: replaces equations by functions, also inside calls, loops and conditionals."""

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
from jax.extend import core
from jax.interpreters import partial_eval

from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax._jaxpr.reading import (
    CHECKPOINTS,
    WITH_BODIES,
    Equation,
    Program,
    bodies,
    contains,
    is_axis_effect,
    is_jaxpr,
    open_jaxpr,
)


def with_equations(program: Program, equations: Sequence[Equation]) -> Program:
    """Return a copy of a jaxpr with these equations in place of its own."""
    jaxpr = open_jaxpr(program).replace(eqns=list(equations), effects=_recompute_effects(program, equations))
    return core.ClosedJaxpr(jaxpr, program.consts) if isinstance(program, core.ClosedJaxpr) else jaxpr


def _recompute_effects(whole: Program | Equation, parts: Sequence[Program | Equation]) -> frozenset[Any]:
    """Recompute the effects of a jaxpr or an equation whose new parts may use other named axes."""
    axis_effects = frozenset(effect for part in parts for effect in part.effects if is_axis_effect(effect))
    return axis_effects.union(itertools.filterfalse(is_axis_effect, whole.effects))


def subprogram(program: Program, equations: Sequence[Equation], results: Sequence[Any]) -> Program:
    """Extract some equations into a jaxpr of their own, from the variables that they read to `results`."""
    written = {variable for equation in equations for variable in equation.outvars}
    read = dict.fromkeys(x for equation in equations for x in equation.invars if isinstance(x, core.Var))
    debug_info = open_jaxpr(program).debug_info.with_unknown_names()
    return core.Jaxpr([], [x for x in read if x not in written], list(results), list(equations), debug_info=debug_info)


def call_equation(function: Callable[..., Sequence[Any]], operands: Sequence[Any], results: Sequence[Any]) -> Any:
    """Build a `jit` equation that computes `results = function(*operands)`, or return None if JAX makes none."""
    with jax.disable_jit(False):  # the `jit` holds the function's constants, which a nested jaxpr may not have
        trace = open_jaxpr(jax.make_jaxpr(jax.jit(function))(*(operand.aval for operand in operands)))
    if [(call.invars, call.outvars) for call in trace.eqns] != [(trace.invars, trace.outvars)]:
        return None
    return trace.eqns[0].replace(invars=list(operands), outvars=list(results))


def trace_body(equation: Equation, function: Callable[..., Sequence[Any]], shapes: Sequence[Any]) -> Program:
    """Trace `function` into a jaxpr that can replace the body of this equation.

    The body of a `checkpoint` cannot have constants, so they are moved into a nested `jit`.
    """
    program = jax.make_jaxpr(function)(*shapes)
    if program.consts and equation.primitive.name in CHECKPOINTS:
        with jax.disable_jit(False):
            program = jax.make_jaxpr(jax.jit(function))(*shapes)
    return program if isinstance(bodies(equation)[0], core.ClosedJaxpr) else open_jaxpr(program)


def map_bodies(rewrite: Callable[[Program], Program], equation: Equation) -> Equation:
    """Apply `rewrite` to the jaxprs nested in a call, loop or conditional. Any other equation stays as it is."""
    if equation.primitive.name not in WITH_BODIES:
        return equation

    def rewrite_parameter(value: Any) -> Any:
        if type(value) is tuple:
            return tuple(map(rewrite_parameter, value))
        return rewrite(value) if is_jaxpr(value) else value

    equation = equation.replace(params={name: rewrite_parameter(value) for name, value in equation.params.items()})
    return equation.replace(effects=_recompute_effects(equation, bodies(equation)))


def replace(
    program: Program, matches: Callable[[Equation], bool], replacement: Callable[..., Sequence[Any]]
) -> Program:
    """Replace every matching equation of a jaxpr, nested ones too, by `replacement(equation, *operands)`.

    An equation that cannot be reached or replaced stays. A caller that needs it gone must look at the result.
    """

    def replace_equation(equation: Equation) -> Equation:
        if matches(equation):
            with equation.ctx.manager:
                return call_equation(partial(replacement, equation), equation.invars, equation.outvars) or equation
        if contains(equation, matches):
            return map_bodies(partial(replace, matches=matches, replacement=replacement), equation)
        return equation

    return with_equations(program, [replace_equation(equation) for equation in program.eqns])


def without_dead_code(program: Program) -> tuple[Program, list[bool]]:
    """Remove dead code from a jaxpr, and return it with a mask of the arguments that it still takes."""
    jaxpr = open_jaxpr(program)
    jaxpr, is_constant_used, is_used = partial_eval.dce_jaxpr_consts(jaxpr, [True] * len(jaxpr.outvars))
    return core.ClosedJaxpr(jaxpr, list(itertools.compress(program.consts, is_constant_used))), list(is_used)


def with_results(program: Program, results: list[Any]) -> Program:
    """Return a jaxpr that has these of its variables as its results."""
    jaxpr = open_jaxpr(program)
    return core.ClosedJaxpr(
        jaxpr.replace(outvars=results, debug_info=jaxpr.debug_info._replace(result_paths=None)), program.consts
    )


def rewrite_function(function: Callable, rewrite: Callable[[Program], Program]) -> Callable:
    """Wrap a function of pytrees of arrays so that `rewrite` is applied to its jaxpr before it runs."""

    def run(*args: Any) -> Any:
        program, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
        return jax.tree.unflatten(jax.tree.structure(shapes), as_function(rewrite(program))(*jax.tree.leaves(args)))

    return run
