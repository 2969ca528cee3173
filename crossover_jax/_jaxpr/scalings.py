"""Finds the factors by which a jaxpr scales the values that it derives from chosen arguments.

This recovers the learning rate that an optimizer really applies, however the optimizer was composed. The caller gives
each chosen argument an integer *label*, which derived values inherit. The jaxpr is evaluated lazily, so only the
factors and the predicates of conditionals are computed.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

from crossover_jax._jaxpr.evaluation import bind, evaluate
from crossover_jax._jaxpr.reading import Equation, Program, bodies, open_jaxpr


class Scaling(NamedTuple):
    """A factor, such as a learning rate, by which a jaxpr multiplies a value."""

    label: int  # the highest label among the arguments from which the scaled value is computed
    factor: float  # the absolute value; consecutive multiplications are merged into one factor


class _Value(NamedTuple):
    """A lazily computed value of a jaxpr, with the label of the argument that it comes from."""

    compute: Callable[[], Any]
    label: int | None = None  # None: it is computed from no labelled argument
    scaling: Scaling | None = None  # the multiplication that produced it


def find_scalings(program: Program, arguments: Sequence[Any], labels: Sequence[int | None]) -> set[Scaling]:
    """Find the factors, such as learning rates, by which a jaxpr multiplies values from its labelled arguments.

    A factor depends on no labelled argument. Loops are not entered.

    >>> import jax
    >>> find_scalings(jax.make_jaxpr(lambda x, y: 3 * (-2 * x) + y * x)(1.0, 1.0), [1.0, 1.0], labels=[0, 1])
    {Scaling(label=0, factor=6.0)}
    """
    counts: Counter[Scaling] = Counter()
    _interpret_jaxpr(program, list(map(_as_lazy_value, arguments, labels)), counts)
    return set(+counts)  # unary plus drops counts below 1: the factors that were merged into later ones


def _as_lazy_value(array: Any, label: int | None = None) -> _Value:
    """Wrap an existing array as a lazily computed value."""
    return _Value(lambda: array, label)


def _interpret_jaxpr(program: Program, arguments: Sequence[_Value], counts: Counter[Scaling]) -> list[_Value]:
    """Interpret a jaxpr lazily, and add the scale factors that it applies to `counts`."""
    return evaluate(
        program, arguments, partial(_interpret_equation, counts), lambda value, variable: _as_lazy_value(value)
    )


def _interpret_equation(counts: Counter[Scaling], equation: Equation, *operands: _Value) -> list[_Value]:
    """Interpret one equation lazily, and count its factor if it multiplies a tracked value by an untracked one."""
    name, programs = equation.primitive.name, bodies(equation)
    if name == "cond":
        return _interpret_jaxpr(programs[int(operands[0].compute())], operands[1:], counts)
    if name not in ("scan", "while") and len(programs) == 1 and len(open_jaxpr(programs[0]).invars) == len(operands):
        return _interpret_jaxpr(programs[0], operands, counts)
    compute = cache(lambda: bind(equation, *(operand.compute() for operand in operands)))
    results = [lambda i=i: compute()[i] for i in range(len(equation.outvars))]
    # A select ignores its predicate's label, so that a step counter stays unlabelled even if labelled data selects it.
    sources = operands[1:] if name == "select_n" else operands
    labelled = [operand for operand in sources if operand.label is not None]
    label = max((operand.label for operand in labelled if operand.label is not None), default=None)
    if name != "mul" or label is None or len(labelled) == 2:
        return [_Value(result, label) for result in results]

    (scaled,) = labelled
    (number,) = (operand.compute() for operand in operands if operand.label is None)
    factor = float(np.abs(np.asarray(number)).max(initial=0)) or 1.0  # 0 masks a step, and does not scale it
    # Merge this multiplication with the one that produced its operand.
    if scaled.scaling is not None:
        counts[scaled.scaling] -= 1
        factor *= scaled.scaling.factor
    counts[Scaling(label, factor)] += 1
    return [_Value(results[0], label, Scaling(label, factor))]
