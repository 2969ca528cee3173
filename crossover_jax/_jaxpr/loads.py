"""Detects a step that can replace its parameters θ but not its outer parameters φ.

An example is `jnp.where(flag, loaded, params)`.

Each value is labelled with the indices of the arguments that it comes from, following only operands of its own size. A
`cond` or `select` that switches a whole array *replaces* an argument if only some of its branches come from that
argument. So projections, elementwise masks and rolled-back steps do not count as replacements.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from crossover_jax._base import marks
from crossover_jax._jaxpr.guard import SHARED, Differs, propagate_labels
from crossover_jax._jaxpr.reading import Equation, Program, bodies, equations, open_jaxpr

_SCALAR = object()  # the label of an array that repeats one value


class _Replaced(NamedTuple):
    """The label of a value that is either this argument or a replacement for it."""

    argument: int


def can_load_weights(step: Program, axes: tuple[str, ...]) -> bool:
    """Return whether a conditional in a traced step can replace the parameters but not the outer parameters."""
    if not any(equation.params.get("name") == marks.RESTARTED for equation in equations(step)):
        return False
    pairs: list[tuple[Differs, Differs]] = []  # the labels of θ and φ at each call of the algorithm's update

    def rule(equation: Equation, operands: Sequence[Differs], default: Callable[[], list]) -> Sequence[Differs]:
        name, count = equation.primitive.name, len(equation.outvars)
        if equation.params.get("name") == marks.RESTARTED:
            pairs.extend(zip(operands[1 : 1 + count], operands[1 + count :], strict=True))
            return operands[1 + count :]
        if equation.params.get("name") == marks.SUCCESSORS:
            return operands[1::2]
        if name == "cond":
            branches = [propagate_labels(branch, operands[1:], axes, rule) for branch in bodies(equation)]
            return [_merge_branches(cases) for cases in zip(*branches, strict=True)]
        if name == "select_n":
            is_whole = _SCALAR in operands[0] or _num_elements(equation.invars[0]) == 1
            return [_merge_branches(operands[1:]) if is_whole else SHARED.union(*operands[1:]) - {_SCALAR}]
        if name == "broadcast_in_dim" and _num_elements(equation.invars[0]) == 1:
            return [frozenset({_SCALAR})]
        if name == "sub":  # new − old is an update, so the labels that both have cancel
            return [(operands[0] ^ operands[1]) - {_SCALAR}]
        if name == "optimization_barrier" or bodies(equation):
            return default()
        sources = list(zip(operands, map(_num_elements, equation.invars), strict=True))
        return [
            SHARED.union(*(x for x, size in sources if size == _num_elements(y))) - {_SCALAR} for y in equation.outvars
        ]

    results = propagate_labels(step, [frozenset({i}) for i in range(len(open_jaxpr(step).invars))], axes, rule)

    def is_replaced(labels: Differs) -> bool:
        if any(isinstance(label, _Replaced) for label in labels):
            return True
        # An argument counts only if every result that comes from it may be replaced. Otherwise one result may be the
        # next state, while another merely tracks the best weights.
        by_argument = [[_Replaced(i) in result for result in results if i in result] for i in labels - {_SCALAR}]
        return any(each and all(each) for each in by_argument)

    return any(is_replaced(fast) and not is_replaced(slow) for fast, slow in pairs)


def _merge_branches(cases: Sequence[Differs]) -> Differs:
    """Merge the dependencies of a conditional's branches, flagging arguments that only some of them use."""
    labels = SHARED.union(*cases) - {_SCALAR}
    return labels | {_Replaced(i) for i in labels if isinstance(i, int) and not all(i in case for case in cases)}


def _num_elements(variable: Any) -> int:
    return math.prod(getattr(variable.aval, "shape", ()))
