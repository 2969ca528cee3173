"""Detects whether a function of a batch computes each example's results from that example alone.

The function is traced for two batch sizes. A dimension that differs between the traces runs over examples, so no rule
is needed to follow it through the program. What remains is to check that no equation moves values along it.
"""

import enum
import math

import numpy as np

from crossover_jax._jaxpr.reading import (
    WITH_BODIES,
    Equation,
    Program,
    bodies,
    is_high_level,
    is_literal,
    named_axes,
    open_jaxpr,
)

# Code under `jax.named_scope(BY_ROW)` is known to treat each example alone, whatever its program shows.
BY_ROW = "by_row"
# Primitives that never move values along a batch dimension that their result keeps.
_BATCH_PRESERVING = (
    *("broadcast_in_dim", "transpose", "squeeze", "dot_general", "sharding_constraint", "argmax", "argmin"),
    *("reduce_sum", "reduce_prod", "reduce_max", "reduce_min", "reduce_and", "reduce_or"),
)
_CUMULATIVE = ("cumsum", "cumprod", "cummax", "cummin", "cumlogsumexp")
# For each primitive that moves values along some dimensions, the parameter that lists those dimensions.
_AXIS_PARAMS = {
    **dict.fromkeys((*_CUMULATIVE, "split", "top_k", "stack"), "axis"),
    **dict.fromkeys(("iota", "sort", "concatenate"), "dimension"),
    "rev": "dimensions",
}
_ELEMENTWISE_PARAMS = {"accuracy", "y", "new_dtype", "weak_type", "sharding", "out_dtype", "rounding_method", "name"}


class Coupling(enum.IntEnum):
    """How certain it is that the examples of a batch affect each other's results."""

    NONE = 0
    POSSIBLE = 1  # such as by the batch's size, an example's position, or an unknown operation
    CERTAIN = 2  # by a reduction or a sort over examples, an array of all pairs, or a collective


def detect_coupling(first: Program, second: Program, sizes: tuple[int, int]) -> Coupling:
    """Detect whether the examples of a batch affect each other, by comparing jaxprs for two batch sizes.

    The `sizes` must be coprime and above 1.

    >>> import jax
    >>> def coupling_of(function):
    ...     return detect_coupling(*(jax.make_jaxpr(function)(np.ones((size, 4))) for size in (2, 3)), (2, 3)).name
    >>> coupling_of(lambda x: x.sum(1)), coupling_of(lambda x: x[::-1]), coupling_of(lambda x: x - x.max())
    ('NONE', 'POSSIBLE', 'CERTAIN')
    """
    first_eqns, second_eqns = ([x for x in program.eqns if not _is_by_row(x)] for program in (first, second))
    if [equation.primitive for equation in first_eqns] != [equation.primitive for equation in second_eqns]:
        return Coupling.POSSIBLE
    constants = [[variable.aval.shape for variable in open_jaxpr(program).constvars] for program in (first, second)]
    couplings = [_equation_coupling(one, other, sizes) for one, other in zip(first_eqns, second_eqns, strict=True)]
    has_by_row = len(first_eqns) < len(first.eqns)  # constants of `BY_ROW` code may depend on the batch size
    return max([*couplings, Coupling.NONE if has_by_row or constants[0] == constants[1] else Coupling.POSSIBLE])


def _is_by_row(equation: Equation) -> bool:
    """Return whether an equation lies in a named scope that declares its examples independent."""
    return BY_ROW in str(equation.source_info.name_stack)


def _equation_coupling(one: Equation, other: Equation, sizes: tuple[int, int]) -> Coupling:
    """Detect whether one equation, traced for two batch sizes, lets examples affect each other."""
    variables = [[*equation.invars, *equation.outvars] for equation in (one, other)]
    shapes, other_shapes = ([getattr(variable.aval, "shape", ()) for variable in each] for each in variables)
    if list(map(len, shapes)) != list(map(len, other_shapes)):
        return Coupling.POSSIBLE
    dimensions = [np.flatnonzero(np.not_equal(*pair)).tolist() for pair in zip(shapes, other_shapes, strict=True)]
    operands, results = dimensions[: len(one.invars)], dimensions[len(one.invars) :]
    has_bodies = one.primitive.name in WITH_BODIES or is_high_level(one)
    is_reduction = any(operands) and not all(results) and not has_bodies
    if named_axes(one) or is_reduction or any(len(each) > 1 for each in dimensions):
        return Coupling.CERTAIN

    for x, y, each in zip(*variables, dimensions, strict=True):
        is_proportional = all(x.aval.shape[d] * sizes[1] == y.aval.shape[d] * sizes[0] for d in each)
        is_same_literal = not is_literal(x) or (is_literal(y) and np.array_equal(x.val, y.val, equal_nan=True))
        if not (is_proportional and is_same_literal):
            return Coupling.POSSIBLE
    if has_bodies:
        inside = [detect_coupling(*pair, sizes) for pair in zip(bodies(one), bodies(other), strict=True)]
        is_loop_over_examples = one.params.get("length") != other.params.get("length")
        return max([*inside, Coupling.POSSIBLE if is_loop_over_examples else Coupling.NONE])
    if not any(results) or _keeps_examples_apart(one, operands, results[0][0]):
        return Coupling.NONE
    return Coupling.CERTAIN if one.primitive.name in (*_CUMULATIVE, "sort", "top_k") else Coupling.POSSIBLE


def _keeps_examples_apart(equation: Equation, operands: list[list[int]], dimension: int) -> bool:
    """Return whether an equation moves no values along the batch dimension.

    `operands` has the examples' dimension of each operand, if any. `dimension` is that of the result.
    """
    name, params = equation.primitive.name, equation.params
    shapes = [operand.aval.shape for operand in equation.invars]
    result_shape = equation.outvars[0].aval.shape
    if name in _BATCH_PRESERVING:
        return True
    if name in _AXIS_PARAMS:
        return dimension not in np.ravel(params.get(_AXIS_PARAMS[name], len(result_shape) - 1)) % len(result_shape)
    if name == "reshape":  # examples may merge only with the dimensions behind them
        in_front = math.prod(shapes[0][: operands[0][0]])
        return params["dimensions"] is None and in_front == math.prod(result_shape[:dimension])
    if name == "conv_general_dilated":
        return operands == [[params["dimension_numbers"].lhs_spec[0]], []]
    if name == "gather":
        return not set(operands[0]) & set(params["dimension_numbers"].start_index_map)
    if name.startswith("scatter"):
        return dimension not in params["dimension_numbers"].scatter_dims_to_operand_dims
    if name.startswith("reduce_window"):
        return params["window_dimensions"][dimension] == 1 and not any(params["padding"][dimension])
    if name == "fft":
        return dimension < len(result_shape) - len(params["fft_lengths"])
    if name == "pad":
        return not any(params["padding_config"][dimension])
    if name in ("slice", "dynamic_slice", "dynamic_update_slice"):
        return all(shape[dimension] == result_shape[dimension] for shape in shapes if shape)
    return params.keys() <= _ELEMENTWISE_PARAMS and all(len(shape) in (0, len(result_shape)) for shape in shapes)
