"""Detects an optimizer that *pauses*: it gives updates only in some calls, as one that accumulates gradients does.

The analysis propagates `_Is` flags through the optimizer's jaxpr. It looks for a value that a cyclic counter, such as
`count % 4`, sets to zero. A warm-up is not a pause, because a schedule's counter only grows. Neither is a
preconditioner that is refreshed every tenth call, because nothing is set to zero. An optimizer that the analysis cannot
follow is assumed not to pause.
"""

import enum
import functools
import operator
from collections.abc import Iterable
from typing import Any

import jax
import numpy as np

from crossover_jax._base.leaves import travels
from crossover_jax._jaxpr.evaluation import evaluate
from crossover_jax._jaxpr.reading import (
    CALLS,
    CHECKPOINTS,
    WITH_CUSTOM_DERIVATIVE,
    Equation,
    Program,
    bodies,
    open_jaxpr,
)


class _Is(enum.Flag):
    """Flags for what is known about a value in an optimizer's jaxpr."""

    # Results inherit these from their operands.
    COUNTED = enum.auto()  # it depends on a counter
    DATA = enum.auto()  # it depends on more than counters and constants
    CYCLIC = enum.auto()  # it depends on a counter that wraps around
    PAUSED = enum.auto()  # it depends on a value that such a counter sets to zero
    # These hold only for the value itself.
    ZERO = enum.auto()
    RESTARTED = enum.auto()  # an integer that a condition on the counters may reset to zero


_NOTHING = _Is(0)
_INHERITED = _Is.COUNTED | _Is.DATA | _Is.CYCLIC | _Is.PAUSED
_COPY_PRIMITIVES = ("broadcast_in_dim", "convert_element_type", "reshape", "copy", "pvary")


def skips_updates(program: Program) -> bool:
    """Return whether an optimizer periodically gives zero updates, as under gradient accumulation.

    `program` maps the optimizer's counters to their next values, followed by the new parameters.

    >>> skips_updates(jax.make_jaxpr(lambda count: (count + 1, 0.1 * (count % 4 == 3)))(0))
    True
    >>> skips_updates(jax.make_jaxpr(lambda count: (count + 1, 0.1 * (count > 3)))(0))
    False
    """
    num_counters = len(open_jaxpr(program).invars)
    # The first pass finds the cyclic counters. The second finds whether they can zero an update.
    next_flags = _propagate_jaxpr(program, [_Is.COUNTED] * num_counters)[:num_counters]
    counters = [_Is.COUNTED | (_Is.CYCLIC if x & (_Is.CYCLIC | _Is.RESTARTED) else _NOTHING) for x in next_flags]
    return any(_Is.PAUSED in x for x in _propagate_jaxpr(program, counters)[num_counters:])


def _propagate_jaxpr(program: Program, arguments: list[_Is]) -> list[_Is]:
    """Compute how each result of a jaxpr depends on the optimizer's step counters."""
    return evaluate(program, arguments, _propagate_equation, _classify_constant)


def _classify_constant(value: Any, _: Any) -> _Is:
    """Classify a jaxpr's constant as zero, another scalar, or data."""
    if value is None or isinstance(value, jax.core.Tracer) or np.ndim(value):
        return _Is.DATA
    # A `jax.Array` is not compared with zero, because that would fetch it from its device.
    return _Is.ZERO if not isinstance(value, jax.Array) and value == 0 else _NOTHING


def _propagate_equation(equation: Equation, *operands: _Is) -> list[_Is]:
    """Compute how each result of an equation depends on the optimizer's step counters."""
    name = equation.primitive.name
    # The `rem` inside `floor_divide` only rounds the quotient, and must not count as a cycle.
    is_quotient = equation.params.get("name") == "floor_divide"
    if name in (*CALLS, *CHECKPOINTS, *WITH_CUSTOM_DERIVATIVE) and not is_quotient:
        return _propagate_jaxpr(bodies(equation)[0], list(operands))
    if name in ("cond", "select_n"):
        cases = [_propagate_jaxpr(body, list(operands[1:])) for body in bodies(equation)] or [[x] for x in operands[1:]]
        return [
            _propagate_select(operands[0], xs, travels(y.aval)) for y, *xs in zip(equation.outvars, *cases, strict=True)
        ]
    result = operands[0] if name in _COPY_PRIMITIVES else _union_flags(operands) & _INHERITED
    if name == "rem" and _Is.COUNTED in result:
        result |= _Is.CYCLIC
    if name == "convert_element_type" and _Is.CYCLIC in result and equation.invars[0].aval.dtype == bool:
        result |= _Is.PAUSED  # a cyclic bool that is cast to a number serves as a 0/1 mask
    return [result] * len(equation.outvars)


def _propagate_select(condition: _Is, cases: list[_Is], is_real: bool) -> _Is:
    """Compute the flags of a conditional's result, noting whether a step counter can make it zero."""
    # The index of a `cond` is also a cast bool, but it masks nothing, so its PAUSED flag is dropped.
    result = (condition & _INHERITED & ~_Is.PAUSED) | (_union_flags(cases) & ~_Is.ZERO)
    if _Is.ZERO not in _union_flags(cases):
        return result
    if is_real:
        return result | _Is.PAUSED if _Is.CYCLIC in condition else result
    return result | _Is.RESTARTED if _Is.DATA not in condition else result


def _union_flags(values: Iterable[_Is]) -> _Is:
    return functools.reduce(operator.or_, values, _NOTHING)
