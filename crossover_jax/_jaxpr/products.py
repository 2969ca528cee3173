"""Finds the contracted and the kept dimensions of a *product*: a matmul, a convolution, or a multiply and sum."""

from collections.abc import Collection
from typing import NamedTuple

from crossover_jax._jaxpr.reading import Equation

PRODUCTS = ("dot_general", "ragged_dot_general", "conv_general_dilated")
Shape = tuple[int, ...]


class Dimensions(NamedTuple):
    """The contracted and the kept dimensions of one operand of a matmul. All others are batch dimensions."""

    inputs: list[int]  # the contracted dimensions
    outputs: list[int]  # the dimensions that only this operand gives the result
    # For each dimension of the result, the operand's dimension that it comes from, if any. None: unknown.
    in_result: list[int | None] | None = None
    num_groups: int = 1  # a convolution's feature groups, each with its own input channels
    has_one_channel: bool = False  # whether each group has one input channel, as in a depthwise convolution


def product_dimensions(equation: Equation) -> tuple[Dimensions, Dimensions]:
    """Return the contracted and the kept dimensions of both operands of a matmul or convolution."""
    name, params = equation.primitive.name, equation.params
    shapes = [operand.aval.shape for operand in equation.invars[:2]]
    if name == "conv_general_dilated":
        outputs, channels, *window = params["dimension_numbers"].rhs_spec
        filter_dimensions = Dimensions(
            inputs=[channels, *window],
            outputs=[outputs],
            num_groups=params["feature_group_count"],
            has_one_channel=shapes[1][channels] == 1,
        )
        return Dimensions([], []), filter_dimensions
    if name == "dot_general":
        (summed, batched), groups = params["dimension_numbers"], ()
    else:
        numbers = params["ragged_dot_dimension_numbers"]
        (summed, batched), groups = numbers.dot_dimension_numbers, numbers.rhs_group_dimensions
    left = [d for d in range(len(shapes[0])) if d not in {*summed[0], *batched[0]}]
    right = [d for d in range(len(shapes[1])) if d not in {*summed[1], *batched[1], *groups}]
    if name != "dot_general":
        return Dimensions(list(summed[0]), left), Dimensions(list(summed[1]), right)
    return (
        Dimensions(list(summed[0]), left, [*batched[0], *left, *[None] * len(right)]),
        Dimensions(list(summed[1]), right, [*batched[1], *[None] * len(left), *right]),
    )


def multiply_sum_dimensions(own: Shape, other: Shape, summed: Collection[int]) -> Dimensions:
    """Return the contracted and the kept dimensions of the first operand of `(own * other).sum(summed)`.

    >>> multiply_sum_dimensions((1, 4, 8), (5, 4, 1), summed=[1])[:2]
    ([1], [2])
    """
    kept = [d for d in range(len(own)) if d not in summed]
    return Dimensions(
        inputs=[d for d in summed if own[d] == other[d] > 1],
        outputs=[d for d in kept if own[d] > other[d]],
        in_result=[None if own[d] < other[d] else d for d in kept],
    )
