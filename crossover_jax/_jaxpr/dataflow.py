"""Finds the results of a jaxpr that are unchanged copies of its arguments.

The transformations of flax.nnx return every variable of a module, whether it was written or not. So only the jaxpr
shows which variables really changed. A result that this analysis cannot follow counts as changed.
"""

from typing import Any, NamedTuple

import jax

from crossover_jax._jaxpr.evaluation import evaluate
from crossover_jax._jaxpr.reading import (
    CALLS,
    CHECKPOINTS,
    WITH_CUSTOM_DERIVATIVE,
    Equation,
    Program,
    bodies,
    is_high_level,
    open_jaxpr,
    scan_arguments,
)

# These primitives copy their first operand if they only add or remove dimensions of size 1.
_COPY_PRIMITIVES = (
    *("broadcast_in_dim", "squeeze", "reshape", "slice", "dynamic_slice"),
    *("copy", "stop_gradient", "name", "sharding_constraint", "reshard", "pvary"),
)


class _Copy(NamedTuple):
    """A value that equals an argument, up to a transpose."""

    argument: int
    order: tuple[int, ...]  # the permutation of the argument's dimensions, ignoring those of size 1


def copied_arguments(program: Program) -> list[int | None]:
    """Return, for each result of a jaxpr, the position of the argument that it equals, or None.

    >>> copied_arguments(jax.make_jaxpr(lambda x, y: (jax.checkpoint(lambda: y)(), x + y, x))(1.0, 2.0))
    [1, None, 0]
    """
    arguments = [_Copy(i, tuple(range(len(_squeezed_shape(x))))) for i, x in enumerate(open_jaxpr(program).invars)]
    results = evaluate(program, arguments, _propagate_copies, lambda value, variable: None)
    return [copy.argument if copy and copy == arguments[copy.argument] else None for copy in results]


def _squeezed_shape(variable: Any) -> list[int]:
    return [size for size in getattr(variable.aval, "shape", ()) if size != 1]


def _propagate_copies(equation: Equation, *operands: _Copy | None) -> list[_Copy | None]:
    """Return, for each result of an equation, which of the jaxpr's arguments it is a copy of, or None."""
    if equation.primitive.name == "transpose" and operands[0]:
        dimensions = [d for d, size in enumerate(equation.invars[0].aval.shape) if size != 1]
        order = (operands[0].order[dimensions.index(d)] for d in equation.params["permutation"] if d in dimensions)
        return [operands[0]._replace(order=tuple(order))]
    return [None if source is None else operands[source] for source in _copied_operands(equation)]


def _copied_operands(equation: Equation) -> list[int | None]:
    """Return, for each result of an equation, the index of the operand that it equals, or None."""
    name, params = equation.primitive.name, equation.params
    if name in _COPY_PRIMITIVES and _squeezed_shape(equation.invars[0]) == _squeezed_shape(equation.outvars[0]):
        return [0]
    if name == "convert_element_type":  # weights of 4 bits may be kept in a wider dtype
        dtype = params["new_dtype"]
        return [0 if dtype == equation.invars[0].aval.dtype or jax.dtypes.itemsize_bits(dtype) < 8 else None]
    if name in (*CALLS, *CHECKPOINTS, *WITH_CUSTOM_DERIVATIVE) or is_high_level(equation):
        body, *others = bodies(equation)
        if not others and len(open_jaxpr(body).invars) == len(equation.invars):
            return copied_arguments(body)
    if name == "cond":
        branch_sources = zip(*map(copied_arguments, bodies(equation)), strict=True)
        return [None if None in sources or len(set(sources)) > 1 else 1 + sources[0] for sources in branch_sources]
    if name == "while":
        num_consts = params["body_nconsts"]
        sources = enumerate(copied_arguments(params["body_jaxpr"]), num_consts)
        return [params["cond_nconsts"] + index if source == index else None for index, source in sources]
    if name == "scan":
        num_consts, num_carried = scan_arguments(equation)
        sources = copied_arguments(*bodies(equation))
        carried = [index if source == index else None for index, source in enumerate(sources[:num_carried], num_consts)]
        stacked = range(num_consts + num_carried, len(equation.invars))
        return carried + [source if source in stacked else None for source in sources[num_carried:]]
    return [None] * len(equation.outvars)
