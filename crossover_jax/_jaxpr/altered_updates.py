"""Detects a step that scales or accumulates the updates of `as_optax` before it adds them to the parameters.

Those updates contain the exchange. Each value is labelled with the arguments that it comes from, following only
operands of its own size. Elementwise masks and projections, and a flag that drops the whole update, alter nothing.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from crossover_jax._base import marks
from crossover_jax._base.axes import BEGIN_EQUAL
from crossover_jax._jaxpr.guard import SHARED, Differs, propagate_labels
from crossover_jax._jaxpr.reading import Equation, Program, bodies, equations, is_literal, open_jaxpr

_FLAG, _SCALAR = object(), object()  # the labels of a boolean as a number, and of an array that repeats one value


class _Update(NamedTuple):
    """The label of an update that has not been applied yet."""

    parameters: Differs  # the arguments that its parameters come from
    is_altered: bool = False


def alters_updates(step: Program, axes: tuple[str, ...]) -> bool:
    """Return whether a traced step applies an update of `as_optax` only after scaling it, or adding it to a state."""
    names = {equation.params.get("name") for equation in equations(step)}
    if marks.UPDATE not in names or BEGIN_EQUAL in names:  # the updates of AllReduce contain no exchange
        return False
    applied: list[_Update] = []

    def rule(equation: Equation, operands: Sequence[Differs], default: Callable[[], list]) -> Sequence[Differs]:
        name, sizes = equation.primitive.name, [_count_elements(x) for x in equation.invars]
        if equation.params.get("name") == marks.UPDATE:
            return [frozenset({_Update(frozenset(x for x in operands[1] if isinstance(x, int)))})]
        if name == "optimization_barrier" or bodies(equation) or len(equation.outvars) != 1:
            return [labels - {_FLAG} for labels in default()] if name == "cond" else default()
        if name == "convert_element_type" and equation.invars[0].aval.dtype == bool:
            return [frozenset({_FLAG})]
        if name == "broadcast_in_dim" and sizes[0] == 1:
            return [operands[0] & {_FLAG} | {_SCALAR}]
        size = _count_elements(equation.outvars[0])
        labels = SHARED.union(*(x for x, own in zip(operands, sizes, strict=True) if own == size)) - {_FLAG, _SCALAR}
        updates = {label for label in labels if isinstance(label, _Update)}
        others = [i for i, x in enumerate(operands) if not x & updates]
        if size == 1 or not updates or len(others) != 1:  # a single number may be an update's norm
            return [labels]
        other, variable = operands[others[0]], equation.invars[others[0]]
        if name in ("add", "add_any", "sub") and (done := {update for update in updates if update.parameters & other}):
            applied.extend(done)
            return [labels - done]
        is_factor = (sizes[others[0]] == 1 or _SCALAR in other) and _FLAG not in other and not _is_sign(variable)
        is_state = any(isinstance(label, int) for label in other)
        if (name in ("mul", "div") and is_factor) or (name in ("add", "add_any") and is_state):
            return [frozenset(update._replace(is_altered=True) for update in updates)]
        return [frozenset(updates)]

    propagate_labels(step, [frozenset({i}) for i in range(len(open_jaxpr(step).invars))], axes, rule)
    return any(update.is_altered for update in applied)


def _is_sign(variable: Any) -> bool:
    return is_literal(variable) and abs(variable.val) == 1


def _count_elements(variable: Any) -> int:
    return math.prod(getattr(variable.aval, "shape", ()))
