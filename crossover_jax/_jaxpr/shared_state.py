"""Finds the state that must be equal on all workers, and moves its synchronization out of a traced step.

Algorithms name that state by the markers of `_base/marks.py`.

Each value gets a set of labels: the indices of the arguments that it comes from, and the axes along which it may differ
even if these arguments do not. If a marked value cannot be traced to an argument, the step keeps its synchronization.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax._base import marks
from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax._jaxpr.guard import Differs, propagate_labels
from crossover_jax._jaxpr.reading import Equation, Program, bodies, equations, named_axes, open_jaxpr
from crossover_jax._jaxpr.rewriting import replace

_COMPUTED = object()  # the label of a value that is not an argument itself
_UNCHANGED = ("convert_element_type", "broadcast_in_dim", "sharding_constraint", "reshard", "pvary")


class SharedLeaf(NamedTuple):
    """The positions of an argument that must be equal along `axes`, and of the result that replaces it."""

    argument: int
    result: int | None
    axes: tuple[str, ...]


class SyncPlan(NamedTuple):
    """The leaves that a step's caller must synchronize between workers, because the step no longer does."""

    counts: tuple[SharedLeaf, ...] = ()  # step counters
    shared: tuple[SharedLeaf, ...] = ()  # all other state that must be equal
    may_diverge: bool = False  # the step can make shared values differ, so it compares them itself


def find_shared_state(
    step: Program, caller_indices: Sequence[int | None], num_own: int, axes: tuple[str, ...]
) -> SyncPlan:
    """Find the arguments of a traced step that must be equal on all workers.

    The step is that of one worker, and its first `num_own` arguments are per-worker.

    `caller_indices` has each argument's index among the caller's leaves, or None for one that is made for each worker.
    """
    if not any(_jit_name(equation) in (marks.HIGHEST, marks.AGREED) for equation in equations(step)):
        return SyncPlan()
    flow = _Dependencies(step, caller_indices, num_own, axes)
    counts, shared = flow.find_shared_leaves(marks.HIGHEST), flow.find_shared_leaves(marks.AGREED)
    if counts is None or not flow.depends_only_on(marks.HIGHEST, {count.argument for count in counts}):
        counts = ()
    return SyncPlan(counts, shared or (), may_diverge=shared is None)


def hoist_synchronization(step: Program, plan: SyncPlan, unbound_axes: Sequence[tuple[str, int]]) -> Program:
    """Remove from a traced step the synchronization that can run before the call.

    A step that can itself make shared values differ gets a comparison of them instead.
    """
    rules: dict[str | None, Callable[..., list[jax.Array]]] = {}
    if plan.counts:
        rules[marks.HIGHEST] = lambda _, count: [jnp.copy(count)]
    if plan.may_diverge:
        rules[marks.AGREED] = lambda equation, *values: marks.equalize(values, _axes_inside(equation))
    if not rules:
        return step

    # The rewrite runs inside a trace, because the new collectives need their axes bound.
    def run_rewritten_step(*arguments: jax.Array) -> list[jax.Array]:
        program = replace(step, lambda x: _jit_name(x) in rules, lambda x, *operands: rules[_jit_name(x)](x, *operands))
        return as_function(program)(*arguments)

    return jax.make_jaxpr(run_rewritten_step, axis_env=unbound_axes)(*(x.aval for x in open_jaxpr(step).invars))


def _jit_name(equation: Equation) -> str | None:
    """Return the name of the function that a `jit` equation calls, or None for any other equation."""
    return equation.params.get("name") if equation.primitive.name == "jit" else None


def _axes_inside(equation: Equation) -> tuple[str, ...]:
    """Return the named axes that the jaxprs nested in an equation use."""
    return tuple(sorted({name for body in bodies(equation) for inner in equations(body) for name in named_axes(inner)}))


def _shape_and_dtype(variable: Any) -> tuple[Any, Any]:
    return getattr(variable.aval, "shape", None), getattr(variable.aval, "dtype", None)


class _Dependencies:
    """Records which arguments of a step its results, and the operands of its markers, depend on."""

    def __init__(
        self, step: Program, caller_indices: Sequence[int | None], num_own: int, axes: tuple[str, ...]
    ) -> None:
        self._axes = frozenset(axes)
        self._own = frozenset(caller_indices[:num_own]) - {None}
        self._kinds: Mapping[Any, Any] = dict(
            zip(caller_indices, map(_shape_and_dtype, open_jaxpr(step).invars), strict=True)
        )
        self._visits: list[tuple[Equation, Sequence[Differs]]] = []
        labels = [self._axes if index is None else frozenset({index}) for index in caller_indices]
        self._results: dict[Any, dict[int, Differs]] = {}  # by shape and dtype
        for position, result in enumerate(propagate_labels(step, labels, axes, self._propagate)):
            self._results.setdefault(_shape_and_dtype(open_jaxpr(step).outvars[position]), {})[position] = result

    def find_shared_leaves(self, mark: str) -> tuple[SharedLeaf, ...] | None:
        """Find the arguments that a marker requires to be equal on all workers.

        Returns None if the step can make the marked values, or the results that replace them, differ.
        """
        by_argument: dict[int, SharedLeaf] = {}
        for equation, operands in self._marker_calls(mark):
            axes = _axes_inside(equation)
            for variable, labels in zip(equation.invars, operands, strict=True):
                kind = _shape_and_dtype(variable)
                if self._may_differ(labels, kind):
                    return None
                if (argument := self._find_argument(labels, variable)) in self._own:
                    result = self._find_result(argument)
                    if result is not None and self._may_differ(self._results[kind][result], kind):
                        return None
                    by_argument[argument] = SharedLeaf(argument, result, axes)
        return tuple(by_argument.values())

    def depends_only_on(self, mark: str, arguments: set[int]) -> bool:
        """Return whether the marked values depend on no per-worker arguments other than these."""
        return all(labels & self._own <= arguments for _, operands in self._marker_calls(mark) for labels in operands)

    def _marker_calls(self, mark: str) -> list[tuple[Equation, Sequence[Differs]]]:
        """Return each call of a marker in the step, with the dependencies of its operands."""
        return [visit for visit in self._visits if _jit_name(visit[0]) == mark]

    def _find_argument(self, labels: Differs, variable: Any) -> Any:
        """Return the index of the step's argument of which a variable is an unchanged copy, or None."""
        label = next(iter(labels)) if len(labels) == 1 else None
        return label if isinstance(label, int) and self._kinds[label] == _shape_and_dtype(variable) else None

    def _find_result(self, argument: int) -> int | None:
        """Find the result that is an argument's next value: it has the same type, and the fewest other dependencies."""
        alike = self._results.get(self._kinds[argument], {})
        candidates = [position for position, labels in alike.items() if argument in labels]
        return min(candidates, key=lambda position: len(alike[position]), default=None)

    def _may_differ(self, labels: Differs, kind: Any) -> bool:
        """Return whether the step itself can make a value differ between workers that started with equal values.

        A value stays equal if it depends only on replicated values and on at most one per-worker argument, its own
        previous value. That argument must have the value's `kind`, a (shape, dtype) pair.
        """
        own = [self._kinds[index] for index in labels & self._own]
        return bool(labels & self._axes) or own not in ([], [kind])

    def _propagate(
        self, equation: Equation, operands: Sequence[Differs], default: Callable[[], list]
    ) -> Sequence[Differs]:
        """Compute the dependencies of an equation's results, and record the equation if it is a marker."""
        mark, primitive = _jit_name(equation), equation.primitive.name
        if mark == marks.SUCCESSORS:
            return operands[1::2]  # the operands alternate (new, old), and each new value takes the old one's labels
        if mark in (marks.HIGHEST, marks.AGREED):
            self._visits.append((equation, operands))
            return operands[len(operands) - len(equation.outvars) :]
        if primitive in _UNCHANGED or bodies(equation):
            return default()
        # Computing on per-worker arguments may make workers differ. A copy cannot, and a select can only through its
        # predicate.
        deciding = {"copy": (), "select_n": operands[:1]}.get(primitive, operands)
        added: set[Any] = {_COMPUTED}
        if any(not self._own.isdisjoint(labels) for labels in deciding):
            added |= self._axes - named_axes(equation)
        return [labels if isinstance(labels, set) else labels | added for labels in default()]  # a `Ref` has a set
