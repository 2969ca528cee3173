"""Detects a step that alters the updates of `as_optax` before it adds them to the parameters.

Those updates contain the exchange. Each value is labelled with the arguments and updates that it comes from, following
only operands of its own size. Masks of zeros and ones, and projections of the parameters, alter nothing. A factor is
such a mask only if it is made of booleans and constants, since the values of an argument are not known.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax._base import marks
from crossover_jax._base.axes import BEGIN_EQUAL
from crossover_jax._jaxpr.guard import SHARED, Differs, propagate_labels
from crossover_jax._jaxpr.reading import Equation, Program, bodies, equations, is_literal, open_jaxpr

_COMPUTED = object()  # the label of a value that may be any number
_DECAY = object()  # of a small multiple of a value. An update plus that of the parameters is still an update.
# The result of these is a mask if their operands are.
_KEEP_MASKS = (
    *("convert_element_type", "copy", "stop_gradient", "sharding_constraint", "reshard", "device_put"),
    *("broadcast_in_dim", "reshape", "squeeze", "transpose", "tile", "rev", "concatenate", "pad"),
    *("slice", "dynamic_slice", "dynamic_update_slice", "gather", "scatter", "select_n", "mul", "min", "max"),
)
_BOUNDS = ("min", "max", "clamp")
_NONLINEAR = ("sign", "abs", "tanh", "logistic", "erf", "atan", "sqrt", "cbrt", "square", "integer_pow", "pow", "round")


class _Update(NamedTuple):
    """The label of an update that has not been applied yet."""

    parameters: Differs  # the arguments that its parameters come from
    factor: int = 1  # 0: altered otherwise than by its sign


@dataclasses.dataclass(frozen=True)
class _Constant:
    """The label of a constant. Its value, which may be large, is read only if it multiplies an update."""

    variable_id: int
    value: Any = dataclasses.field(compare=False)


def alters_updates(step: Program, axes: tuple[str, ...]) -> bool:
    """Return whether a traced step scales, negates, clips or accumulates an update of `as_optax` that it applies."""
    names = {equation.params.get("name") for equation in equations(step)}
    if marks.UPDATE not in names or BEGIN_EQUAL in names:  # the updates of AllReduce contain no exchange
        return False
    applied: list[_Update] = []

    def rule(equation: Equation, operands: Sequence[Differs], default: Callable[[], list]) -> Sequence[Differs]:
        if equation.params.get("name") == marks.UPDATE:
            return [frozenset({_Update(_list_arguments(operands[1])), _COMPUTED})]
        if equation.primitive.name == "optimization_barrier" or bodies(equation) or len(equation.outvars) != 1:
            return default()
        labels = _label_result(equation, operands)
        updates = {label for label in labels if isinstance(label, _Update)}
        if not updates or _count_elements(equation.outvars[0]) == 1:  # a single number may be an update's norm
            return [labels]
        name, others = equation.primitive.name, [x for x in operands if not x & updates]
        is_of_parameters = any(update.parameters & other for update in updates for other in others)
        factor = _find_factor(name, others, is_of_parameters, is_first=bool(operands[0] & updates))
        results = {update._replace(factor=update.factor * factor) for update in updates}
        if name in ("add", "add_any", "sub") and is_of_parameters and _DECAY not in others[0]:
            applied.extend(results)
            return [labels - updates]
        return [frozenset({*results, _COMPUTED})]

    arguments = [SHARED if _is_boolean(x) else frozenset({i}) for i, x in enumerate(open_jaxpr(step).invars)]
    propagate_labels(step, arguments, axes, rule, lambda value, variable: {_Constant(id(variable), value)})
    return any(update.factor != 1 for update in applied)


def _label_result(equation: Equation, operands: Sequence[Differs]) -> Differs:
    """Return the arguments and updates from which an equation's result comes, and what is known of its values."""
    name, (result,) = equation.primitive.name, equation.outvars
    pairs = list(zip(equation.invars, operands, strict=True))
    numbers = [x.val for x in equation.invars if is_literal(x) and np.ndim(x.val) == 0]
    is_complement = name == "sub" and is_literal(equation.invars[0]) and numbers[:1] == [1]
    if _is_boolean(result) or (is_complement and _has_only(operands[1], 0, 1)):
        return SHARED
    same_size = SHARED.union(*(labels for x, labels in pairs if _count_elements(x) == _count_elements(result)))
    sources = frozenset(label for label in same_size if isinstance(label, int | _Update))
    if name == "mul" and any(0 < abs(number) < 0.5 for number in numbers):
        return sources | {_COMPUTED, _DECAY}
    if name not in _KEEP_MASKS:
        return sources | {_COMPUTED}
    # Operands of another type are indices.
    values = SHARED.union(*(labels for x, labels in pairs if len(pairs) == 1 or x.aval.dtype == result.aval.dtype))
    return values if all(isinstance(label, _Constant) for label in values) else sources | {_COMPUTED}


def _find_factor(name: str, others: Sequence[Differs], is_of_parameters: bool, *, is_first: bool) -> int:
    """Return what a primitive does to an update, as in `_Update.factor`. `others` label its other operands."""
    if name == "neg":
        return -1
    if name in _NONLINEAR or (name in _BOUNDS and not is_of_parameters):
        return 0
    if name in ("mul", "div"):
        if not others or (name == "div" and not is_first):
            return 0
        return 1 if _has_only(others[0], 0, 1) else -1 if len(others[0]) == 1 and _has_only(others[0], -1) else 0
    if name in ("add", "add_any", "sub") and others:
        is_accumulated = _list_arguments(others[0]) and not is_of_parameters
        return 0 if is_accumulated else -1 if name == "sub" and not is_first else 1
    return 1


def _has_only(labels: Differs, *numbers: int) -> bool:
    """Return whether a value is made only of booleans, and of constants whose elements are among the `numbers`."""

    def is_among(label: Any) -> bool:
        if not isinstance(label, _Constant) or label.value is None or isinstance(label.value, jax.core.Tracer):
            return False
        with jax.transfer_guard("allow"):
            parts = [shard.data for shard in getattr(label.value, "addressable_shards", ())] or [label.value]
            return all(np.isin(np.asarray(part), numbers).all() for part in parts)

    return all(map(is_among, labels))


def _list_arguments(labels: Differs) -> Differs:
    return frozenset(label for label in labels if isinstance(label, int))


def _is_boolean(variable: Any) -> bool:
    return getattr(variable.aval, "dtype", None) == np.bool_


def _count_elements(variable: Any) -> int:
    return math.prod(getattr(variable.aval, "shape", ()))
