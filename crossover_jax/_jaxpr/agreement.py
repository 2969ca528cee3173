"""Reads the marks of `_base/marks.py`: which arguments of a step they concern, and whether the step can part workers.

A value is followed by labels: the numbers of the arguments that it comes from, and the axes along which it may differ
even if these arguments do not. Whatever cannot be followed keeps its mark's work in the step.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax._base import marks
from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax._jaxpr.guard import Differs, follow
from crossover_jax._jaxpr.reading import Equation, Program, axes_of, bodies, equations, jaxpr_of
from crossover_jax._jaxpr.rewriting import replace

_COMPUTED = object()  # the label of a value that is not an argument itself
_UNCHANGED = ("convert_element_type", "broadcast_in_dim", "sharding_constraint", "reshard", "pvary")


class Shared(NamedTuple):
    """An argument that the step takes to be equal along `axes`, and the result that then is so too."""

    argument: int
    result: int | None
    axes: tuple[str, ...]


class Weights(NamedTuple):
    """The arguments θ and φ of one leaf, and the results that take their places."""

    fast: int
    slow: int
    fast_result: int | None
    slow_result: int | None
    step: int | None  # the argument that is the number of steps; None if the step itself restarts φ


class Duties(NamedTuple):
    """What the caller of a step must see to, once the work of the marks has left the step."""

    counts: tuple[Shared, ...] = ()
    shared: tuple[Shared, ...] = ()
    weights: tuple[Weights, ...] = ()
    can_part: bool = False  # the step can make shared values differ, so it compares them itself


def duties_of(step: Program, numbers: Sequence[int | None], num_own: int, axes: tuple[str, ...]) -> Duties:
    """For one worker's step, whose first `num_own` arguments are its own.

    `numbers` says by which number the caller knows each argument. None is for one that it has made for each worker.
    """
    if not any(_name(equation) in (marks.HIGHEST, marks.AGREED, marks.RESTARTED) for equation in equations(step)):
        return Duties()
    flow = _Flow(step, numbers, num_own, axes)
    counts, shared = flow.shared(marks.HIGHEST), flow.shared(marks.AGREED)
    if counts is None or not flow.are_known(marks.HIGHEST, {count.argument for count in counts}):
        counts = ()
    return Duties(counts, shared or (), flow.weights(), can_part=shared is None)


def with_duties_left(step: Program, duties: Duties, unbound_axes: Sequence[tuple[str, int]]) -> Program:
    """The step without the work that its caller does, and with the comparison that only the step can make."""
    rules: dict[str | None, Callable[..., list[jax.Array]]] = {}
    if duties.counts:
        rules[marks.HIGHEST] = lambda _, count: [jnp.copy(count)]
    if any(weights.step is not None for weights in duties.weights):
        rules[marks.RESTARTED] = lambda equation, *operands: list(map(jnp.copy, operands[-len(equation.outvars) :]))
    if duties.can_part:
        rules[marks.AGREED] = lambda equation, *values: marks.equalized(values, _axes_inside(equation))
    if not rules:
        return step

    def rewritten(*arguments: jax.Array) -> list[jax.Array]:  # traced, because collectives need their axes bound
        program = replace(step, lambda x: _name(x) in rules, lambda x, *operands: rules[_name(x)](x, *operands))
        return as_function(program)(*arguments)

    return jax.make_jaxpr(rewritten, axis_env=unbound_axes)(*(x.aval for x in jaxpr_of(step).invars))


def _name(equation: Equation) -> str | None:
    return equation.params.get("name") if equation.primitive.name == "jit" else None


def _axes_inside(equation: Equation) -> tuple[str, ...]:
    return tuple(sorted({name for body in bodies(equation) for inner in equations(body) for name in axes_of(inner)}))


def _kind(variable: Any) -> tuple[Any, Any]:
    return getattr(variable.aval, "shape", None), getattr(variable.aval, "dtype", None)


class _Flow:
    """The labels of a step's results, and of the operands of its marks each time that one is reached."""

    def __init__(self, step: Program, numbers: Sequence[int | None], num_own: int, axes: tuple[str, ...]) -> None:
        self._axes = frozenset(axes)
        self._own = frozenset(numbers[:num_own]) - {None}
        self._kinds: Mapping[Any, Any] = dict(zip(numbers, map(_kind, jaxpr_of(step).invars), strict=True))
        self._visits: list[tuple[Equation, Sequence[Differs]]] = []
        labels = [self._axes if number is None else frozenset({number}) for number in numbers]
        self._results: dict[Any, dict[int, Differs]] = {}  # by shape and dtype
        for position, result in enumerate(follow(step, labels, axes, self._rule)):
            self._results.setdefault(_kind(jaxpr_of(step).outvars[position]), {})[position] = result

    def shared(self, mark: str) -> tuple[Shared, ...] | None:
        """The arguments that such marks get. None if the step can make what they get, or their results, differ."""
        found: dict[int, Shared] = {}
        for equation, operands in self._visits_of(mark):
            axes = _axes_inside(equation)
            for variable, labels in zip(equation.invars, operands, strict=True):
                if self._may_differ(labels, _kind(variable)):
                    return None
                if (argument := self._argument(labels, variable)) in self._own:
                    result = self._result(argument, taken=set())
                    if result is not None and self._may_differ(self._results[_kind(variable)][result], _kind(variable)):
                        return None
                    found[argument] = Shared(argument, result, axes)
        return tuple(found.values())

    def are_known(self, mark: str, arguments: set[int]) -> bool:
        """Whether such marks get nothing of a worker's own but these arguments."""
        return all(labels & self._own <= arguments for _, operands in self._visits_of(mark) for labels in operands)

    def weights(self) -> tuple[Weights, ...]:
        """The pairs of θ and φ among the arguments. They have a `step` only if the caller can restart all φ."""
        found: dict[int, Weights] = {}
        taken: set[int | None] = set()
        are_all_known = True
        for equation, operands in self._visits_of(marks.RESTARTED):
            step, *arguments = map(self._argument, operands, equation.invars)
            count = len(equation.outvars)
            for fast, slow, labels in zip(arguments[:count], arguments[count:], operands[1 + count :], strict=True):
                if not labels.isdisjoint(found):  # a later step of the same program
                    continue
                are_all_known &= step is not None and {fast, slow} <= self._own
                if fast in self._own and slow in self._own:
                    found[slow] = Weights(fast, slow, self._result(fast, taken), self._result(slow, taken), step)
                    taken |= {found[slow].fast_result, found[slow].slow_result}
        return tuple(weights if are_all_known else weights._replace(step=None) for weights in found.values())

    def _visits_of(self, mark: str) -> list[tuple[Equation, Sequence[Differs]]]:
        return [visit for visit in self._visits if _name(visit[0]) == mark]

    def _argument(self, labels: Differs, variable: Any) -> Any:
        """The argument that this variable is, or None."""
        label = next(iter(labels)) if len(labels) == 1 else None
        return label if isinstance(label, int) and self._kinds[label] == _kind(variable) else None

    def _result(self, argument: int, taken: set[int | None]) -> int | None:
        """The result that takes an argument's place: of those like it, the one that comes from the least else."""
        alike = self._results.get(self._kinds[argument], {})
        candidates = [position for position, labels in alike.items() if argument in labels and position not in taken]
        return min(candidates, key=lambda position: len(alike[position]), default=None)

    def _may_differ(self, labels: Differs, kind: Any) -> bool:
        """Whether a value is more than one argument of its kind, or else what all workers share."""
        own = [self._kinds[number] for number in labels & self._own]
        return bool(labels & self._axes) or own not in ([], [kind])

    def _rule(self, equation: Equation, operands: Sequence[Differs], default: Callable[[], list]) -> Sequence[Differs]:
        mark, primitive = _name(equation), equation.primitive.name
        if mark == marks.SUCCESSORS:
            return operands[1::2]
        if mark in (marks.HIGHEST, marks.AGREED, marks.RESTARTED):
            self._visits.append((equation, operands))
            return operands[len(operands) - len(equation.outvars) :]
        if primitive in _UNCHANGED or bodies(equation):
            return default()
        # A choice keeps equal values equal if all workers choose alike.
        deciding = {"copy": (), "select_n": operands[:1]}.get(primitive, operands)
        more: set[Any] = {_COMPUTED}
        if any(not self._own.isdisjoint(labels) for labels in deciding):
            more |= self._axes - axes_of(equation)
        return [labels if isinstance(labels, set) else labels | more for labels in default()]  # a set is a reference's
