"""Detects, while a step is traced, a collective that some workers might skip, which would deadlock the others.

`check_collectives` runs a taint analysis on one worker's jaxpr. Each value gets a set of *labels*: the worker axes
along which it may differ. A loop or conditional with a labelled predicate must contain no collective. Other analyses
reuse the propagation with labels of their own, such as argument indices (`propagate_labels`).

`shard_map(check_vma=True)` tracks the same axes in types; `workers.mapping._shard_map` says why it is not used.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from typing import Any, NamedTuple

from crossover_jax._base.axes import BEGIN_EQUAL, SAME, describe_varying_step
from crossover_jax._base.marks import ALWAYS_TRUE, SUCCESSORS
from crossover_jax._jaxpr.evaluation import evaluate
from crossover_jax._jaxpr.reading import (
    Equation,
    Program,
    bodies,
    equations,
    is_reference,
    named_axes,
    open_jaxpr,
    scan_arguments,
    source_line,
)

# A value's labels. Those of a `jax.Ref` are a mutable `set`, which grows with every write.
Differs = AbstractSet[Any]
SHARED: frozenset[Any] = frozenset()
# Collectives whose result is the same for all who take part.
REDUCTIONS = ("psum", "pmax", "pmin", "all_gather")
# A custom propagation rule: (equation, operands' labels, function that applies the default rule) -> results' labels
Rule = Callable[[Equation, Sequence[Differs], Callable[[], list[Differs]]], Sequence[Differs]]
LabelConstant = Callable[[Any, Any], Differs]  # (its value, or None if that is not known; its variable) -> its labels
_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(__file__)) + os.sep


class _Walk(NamedTuple):
    """The settings of one propagation of labels through a jaxpr."""

    axes: frozenset[str]  # of the workers
    rule: Rule | None = None  # with a rule, labels are only propagated, and no collective is refused
    label_constant: LabelConstant = lambda value, variable: SHARED


def check_collectives(step: Program, differs: Sequence[Differs], axes: Iterable[str]) -> None:
    """Raise `ValueError` if a worker could skip or choose a collective over `axes` based on its own values.

    `step` is that of one worker; `differs` tells along which axes each of its arguments differs.
    """
    _propagate_jaxpr(step, differs, _Walk(frozenset(axes)))


def propagate_labels(
    step: Program,
    labels: Sequence[Differs],
    axes: Iterable[str],
    rule: Rule,
    label_constant: LabelConstant = lambda value, variable: SHARED,
) -> list[Differs]:
    """Propagate sets of labels from a jaxpr's arguments to its results; `rule` may override any equation.

    It refuses nothing, so the step should have passed `check_collectives`.
    """
    return _propagate_jaxpr(step, labels, _Walk(frozenset(axes), rule, label_constant))


def find_marked_origins(step: Program, labels: Sequence[Differs], axes: Iterable[str]) -> set[Any]:
    """Return the labels of the arguments from which a step computes the values that must start equal on all workers.

    These are the values that `must_begin_equal` has marked. The step should have passed `check_collectives`.

    A value that depends on the worker's index is labelled with the names in `axes`. The result of a reduction over all
    workers has no labels.
    """
    marked: dict[int, set[Any]] = {}

    def rule(equation: Equation, operands: Sequence[Differs], default: Callable[[], list]) -> Sequence[Differs]:
        if _is_begin_equal_marker(equation):  # only a loop's first round shows how the workers begin
            marked.setdefault(id(equation), set().union(*operands))
        if equation.params.get("name") == SUCCESSORS:
            return operands[1::2]  # the operands alternate (new, old)
        if equation.params.get("name") == ALWAYS_TRUE:  # this token only makes GPU messages wait for the gradient
            return [SHARED]
        return default()

    if any(map(_is_begin_equal_marker, equations(step))):
        propagate_labels(step, labels, axes, rule)
    return set().union(*marked.values())


def _is_begin_equal_marker(equation: Equation) -> bool:
    """Return whether an equation marks values that must start equal on all workers."""
    return equation.params.get("name") == BEGIN_EQUAL


def collectives(program: Program, axes: AbstractSet[str]) -> Iterator[Equation]:
    """Yield the equations that communicate over `axes`."""
    return (x for x in equations(program) if named_axes(x) & axes and x.primitive.name != "axis_index")


def depends_on_arguments(program: Program, first: int = 0) -> list[bool]:
    """Return, for each result of a jaxpr, whether it depends on any argument from position `first` on."""
    return depends_on(program, [i >= first for i in range(len(open_jaxpr(program).invars))])


def depends_on(program: Program, is_chosen: Sequence[bool]) -> list[bool]:
    """Return, for each result of a jaxpr, whether it depends on any of the chosen arguments."""
    differs = [frozenset({"argument"}) if chosen else SHARED for chosen in is_chosen]
    return [bool(result) for result in _propagate_jaxpr(program, differs, _Walk(SHARED))]


def _propagate_jaxpr(program: Program, arguments: Sequence[Differs], walk: _Walk) -> list[Differs]:
    """Compute along which worker axes each result of a jaxpr may differ, given the same for its arguments.

    Literals and constants are the same on all workers.
    """
    arguments = list(map(_as_label_set, arguments, open_jaxpr(program).invars))

    def label_constant(value: Any, variable: Any) -> Differs:
        return _as_label_set(walk.label_constant(value, variable), variable)

    return evaluate(program, arguments, partial(_propagate_equation, walk), label_constant)


def _as_label_set(differs: Differs, variable: Any) -> Differs:
    """Return a variable's labels as a frozen set, or as a mutable one if the variable is a `jax.Ref`."""
    if not is_reference(variable):
        return frozenset(differs)
    return differs if isinstance(differs, set) else set(differs)


def _propagate_equation(walk: _Walk, equation: Equation, *operands: Differs) -> list[Differs]:
    """Compute along which worker axes each result of an equation may differ."""
    rule = {"cond": _propagate_cond, "while": _propagate_while, "scan": _propagate_scan}.get(
        equation.primitive.name, _propagate_primitive
    )
    default = partial(rule, equation, operands, walk)
    results = default() if walk.rule is None else walk.rule(equation, operands, default)
    return list(map(_as_label_set, results, equation.outvars))


def _propagate_primitive(equation: Equation, operands: Sequence[Differs], walk: _Walk) -> list[Differs]:
    """Compute along which worker axes the results may differ, for an equation that is no loop or conditional."""
    name, num_results = equation.primitive.name, len(equation.outvars)
    if equation.params.get("name") == SAME and operands[0] and walk.rule is None:
        raise ValueError(describe_varying_step(frozenset(operands[0])))
    if name == "optimization_barrier":  # it orders its operands, and mixes no values
        return list(operands)
    merged = SHARED.union(*operands)
    if over := named_axes(equation) & walk.axes:
        is_shared = name.startswith(REDUCTIONS) and equation.params.get("axis_index_groups") is None
        return [merged & (walk.axes - over) if is_shared else merged | over] * num_results
    inner = [open_jaxpr(body) for body in bodies(equation)]
    if len(inner) == 1 and len(inner[0].invars) == len(operands) and len(inner[0].outvars) == num_results:
        # `jit`, `checkpoint`, custom derivatives, a nested `shard_map`, or a loop that carries only references.
        return _iterate_to_fixed_point(lambda _: _propagate_jaxpr(inner[0], operands, walk), [], operands)
    for body in inner:  # an unknown operation: assume that any operand may reach any argument of its bodies
        merged = merged.union(*_propagate_jaxpr(body, [merged] * len(body.invars), walk))
    if name != "get":
        _taint_references(merged, operands)
    return [merged] * num_results


def _propagate_cond(equation: Equation, operands: Sequence[Differs], walk: _Walk) -> list[Differs]:
    """Compute which results of a `cond` differ between workers, and refuse collectives that some might skip."""
    predicate, *operands = operands
    _check_uniform_control_flow(equation, predicate, walk, "a condition")
    _taint_references(predicate, operands)
    results = [_propagate_jaxpr(branch, operands, walk) for branch in equation.params["branches"]]
    return [SHARED.union(predicate, *each) for each in zip(*results, strict=True)]


def _propagate_while(equation: Equation, operands: Sequence[Differs], walk: _Walk) -> list[Differs]:
    """Compute which results of a `while` differ between workers, and refuse collectives that some might skip."""
    params = equation.params
    body_start, carry_start = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]

    def run_body(carry: list[Differs]) -> list[Differs]:
        (predicate,) = _propagate_jaxpr(params["cond_jaxpr"], [*operands[:body_start], *carry], walk)
        _check_uniform_control_flow(equation, predicate, walk, "a loop")
        _taint_references(predicate, operands)
        return [
            result | predicate
            for result in _propagate_jaxpr(params["body_jaxpr"], [*operands[body_start:carry_start], *carry], walk)
        ]

    return _iterate_to_fixed_point(run_body, list(operands[carry_start:]), operands)


def _propagate_scan(equation: Equation, operands: Sequence[Differs], walk: _Walk) -> list[Differs]:
    """Compute along which worker axes each result of a `scan` may differ."""
    start, carried = scan_arguments(equation)
    end = start + carried

    def run_body(carry: list[Differs]) -> list[Differs]:
        return _propagate_jaxpr(equation.params["jaxpr"], [*operands[:start], *carry, *operands[end:]], walk)

    return _iterate_to_fixed_point(run_body, list(operands[start:end]), operands)


def _taint_references(differs: Differs, operands: Sequence[Differs]) -> None:
    """Record that every `jax.Ref` among the operands may now also differ along these axes."""
    for reference in operands:
        if isinstance(reference, set):
            reference.update(differs)


def _iterate_to_fixed_point(run_body: Callable, carry: list[Differs], operands: Sequence[Differs]) -> list[Differs]:
    """Propagate labels through a loop's body until they stop growing, and return those of its results.

    The carry comes first, followed by what a scan stacks.
    """
    while True:  # this terminates, because each pass adds an axis or a label to the carry or to a reference
        before = [frozenset(operand) for operand in operands]
        results = run_body(carry)
        wider = [old | new for old, new in zip(carry, results, strict=False)]
        if wider == carry and before == list(operands):
            return carry + results[len(carry) :]
        carry = wider


def _check_uniform_control_flow(equation: Equation, differs: Differs, walk: _Walk, what: str) -> None:
    """Raise `ValueError` if a loop or conditional has a collective, and its predicate differs between workers."""
    if walk.rule is not None:
        return
    axes = walk.axes
    for collective in (found for body in bodies(equation) if differs for found in collectives(body, axes)):
        line = source_line(collective)
        name = "an exchange" if line.startswith(_PACKAGE_FOLDER) else f"`{collective.primitive.name}`"
        raise ValueError(
            f"{name} over axis {min(named_axes(collective) & axes)!r} must not stand in {what} that differs between "
            f"workers, as at {source_line(equation)}: those that skip it leave the others waiting for ever. Decide "
            "alike on all workers, as by `jax.lax.pmin(ok, 'worker')` or by a step number in `replicated=`, or put "
            "the condition around what does not communicate. Remove an `optax.apply_if_finite` around the exchange, "
            "which skips updates that are not finite by itself."
        )
