"""Finds the numbers by which a program multiplies what it computes from each argument. Only those are computed.

The learning rate that an optimizer really applies is such a number, however the optimizer was put together.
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

    label: int  # the highest of the arguments from which the scaled value is computed
    factor: float  # without its sign; products in a row count as one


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
    return set(+counts)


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
    sources = operands[1:] if name == "select_n" else operands  # a count stays a count, whatever has chosen it
    labelled = [operand for operand in sources if operand.label is not None]
    label = max((operand.label for operand in labelled if operand.label is not None), default=None)
    if name != "mul" or label is None or len(labelled) == 2:
        return [_Value(result, label) for result in results]

    (scaled,) = labelled
    (number,) = (operand.compute() for operand in operands if operand.label is None)
    factor = float(np.abs(np.asarray(number)).max(initial=0)) or 1.0  # 0 masks a step, and does not scale it
    if scaled.scaling is not None:
        counts[scaled.scaling] -= 1
        factor *= scaled.scaling.factor
    counts[Scaling(label, factor)] += 1
    return [_Value(results[0], label, Scaling(label, factor))]
