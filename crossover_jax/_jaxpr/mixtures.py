"""Distinguishes a stack of matrices, such as experts, from one matrix with several output axes, such as heads.

In both cases, a first matmul keeps two or more axes of the weight. The `View` of these kept axes is a *remainder*,
which is followed to the next matmul. The weight is a stack if one of the two matmuls contracts it with mixing
coefficients, and the other with the layer's input.
"""

from collections.abc import Collection, Iterator

from crossover_jax._jaxpr.products import Dimensions
from crossover_jax._jaxpr.views import COPIES, NO_AXES, Axes, View
from crossover_jax._jaxpr.weight_flow import Source, Value


def find_remainders(value: Value, dimensions: Dimensions, *, is_mixed: bool) -> Iterator[View]:
    """Yield the weights that keep two or more axes after a matmul or a sum, and so may be stacks of matrices.

    `is_mixed` says that the other operand holds mixing coefficients. Otherwise it holds the layer's input, and the
    remainders are marked `is_modulated`.
    """
    if dimensions.in_result is None or not value.is_weight:
        return
    for view in value.views:
        summed, kept = view.along(dimensions.inputs), view.along(dimensions.outputs) - COPIES
        if summed and len(kept) > 1 and not summed & (kept | COPIES) and not (view.is_modulated or view.as_factor):
            axes = tuple(NO_AXES if d is None else view.axes[d] & kept for d in dimensions.in_result)
            yield View(view.argument, axes, is_modulated=not is_mixed, as_factor=(summed, kept))


def remainders_after_sum(value: Value, ndim: int, summed: Collection[int]) -> Iterator[View]:
    """Yield the weights that may still be stacks of matrices after a `reduce_sum`.

    A plain sum mixes with equal coefficients.
    """
    kept = [d for d in range(ndim) if d not in summed]
    yield from find_remainders(value, Dimensions(list(summed), kept, [*kept]), is_mixed=True)
    for remainder in value.remainders:
        if not remainder.along(list(summed)):
            yield remainder._replace(axes=tuple(remainder.axes[d] for d in kept))


def gate_dimensions(value: Value) -> set[int]:
    """Return the dimensions that only the gates have, if the value is an elementwise product of gates and inputs."""
    for (gates, own), (inputs, other) in (value.terms, value.terms[::-1]) if value.terms else ():
        if gates.is_gate and not inputs.is_gate:
            return {d for d in range(len(own)) if own[d] > other[d]}
    return set()


def are_coefficients(value: Value, dimensions: Dimensions) -> bool:
    """Return whether a matmul's operand holds mixing coefficients rather than a batch of inputs.

    Coefficients are learned, a gate, or one fixed vector.
    """
    if value.is_gate or value.is_one_hot or not value.source & Source.FIXED:
        return True
    return value.source == Source.FIXED and not dimensions.outputs


def stack_matrix_axes(remainder: View, dimensions: Dimensions, other: Value) -> tuple[Axes, Axes] | None:
    """Return a weight's input and output axes if this matmul shows it to be a stack of matrices, or else None."""
    assert remainder.as_factor is not None
    summed, kept = remainder.as_factor
    inputs, outputs = (remainder.along(each) - COPIES for each in dimensions[:2])
    batched = [d for d in range(len(remainder.axes)) if d not in dimensions.inputs + dimensions.outputs]
    if not inputs or not outputs or remainder.along(batched) & kept:
        return None
    if not remainder.is_modulated:
        return inputs, outputs
    return (summed, outputs) if other.is_gate and not inputs & outputs else None
