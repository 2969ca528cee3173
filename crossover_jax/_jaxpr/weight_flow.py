"""Tracks which weights each value of a traced loss comes from, through operations other than matmuls."""

import enum
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from crossover_jax._base.leaves import is_key, travels
from crossover_jax._jaxpr.products import Shape
from crossover_jax._jaxpr.reading import Equation
from crossover_jax._jaxpr.views import COPIES, NO_AXES, Axes, View, follow_operation, whole_view

# The primitives of activation functions and normalizations.
_NONLINEAR = (
    *("max", "min", "clamp", "lt", "le", "gt", "ge", "abs", "tanh", "logistic", "erf", "erfc", "sin", "cos"),
    *("exp", "expm1", "log", "log1p", "pow", "integer_pow", "square", "sqrt", "rsqrt"),
)


class Source(enum.IntFlag):
    """What a value is computed from. `|` gives the source of a result.

    FIXED covers both batches and frozen weights. A jaxpr cannot distinguish them, because either may be an argument or
    a constant.
    """

    NOTHING = 0  # only scalars, positions and random numbers
    FIXED = 1  # arrays that are no weights
    WEIGHTS = 2
    MERGED = 3  # weights with a fixed array of their shape, such as a mask or the base of an adapter
    ACTIVATION = 7  # a weight has been applied


class Value(NamedTuple):
    """The abstract value of a jaxpr variable: which weights it holds, and which layers it has passed through."""

    source: Source = Source.NOTHING
    views: frozenset[View] = frozenset()  # the weights of which it is a rearranged or rescaled copy
    passed: frozenset[int] = frozenset()  # the matrices that it has come through
    activated: frozenset[int] = frozenset()  # the subset of `passed` that a nonlinearity has followed
    adapters: frozenset[int] = frozenset()  # the subset of `passed` that is added to a frozen layer, as LoRA is
    is_after_fixed_layer: bool = False
    is_one_hot: bool = False
    is_gate: bool = False  # the result of a softmax or a sigmoid
    remainders: frozenset[View] = frozenset()  # the weights' axes that the last matmul kept (`mixtures.py`)
    terms: "tuple[tuple[Value, Shape], ...]" = ()  # the operands of a `mul`, which a sum may turn into a matmul

    @property
    def is_activation(self) -> bool:
        """Whether the value is the result of applying a weight to an input."""
        return self.source == Source.ACTIVATION

    @property
    def is_weight(self) -> bool:
        """Whether the value consists of weights, perhaps merged with a fixed array."""
        return self.source in (Source.WEIGHTS, Source.MERGED)


def classify_argument(variable: Any) -> Value:
    """Return the abstract value of an argument that is no weight: fixed data, unless it is a random key.

    Keys are excluded so that a weight with added noise still counts as a pure weight.
    """
    return Value(Source.NOTHING if is_key(variable.aval) else Source.FIXED)


def classify_constant(array: Any, variable: Any) -> Value:
    """Return the abstract value of a constant: fixed data if it is a floating-point array, or else nothing.

    Integer and boolean constants are not data, because a loop may use them to select layers from a stack.
    """
    del array
    if math.prod(variable_shape(variable)) <= 1 or not travels(variable.aval):
        return Value()
    return Value(Source.FIXED)


def merge_operands(operands: Sequence[Value]) -> Value:
    """Merge the operands' origins, and the layers that they have passed, into the abstract value of a result."""
    source = Source.NOTHING
    for operand in operands:
        source |= operand.source
    return Value(
        source=source,
        passed=frozenset().union(*(x.passed for x in operands)),
        activated=frozenset().union(*(x.activated for x in operands)),
        adapters=frozenset().union(*(x.adapters for x in operands)),
        is_after_fixed_layer=any(x.is_after_fixed_layer for x in operands),
    )


def merge_branches(*values: Value) -> Value:
    """Merge the abstract values that a variable may have in different branches or loop iterations."""
    views = frozenset().union(*(x.views for x in values))
    return merge_operands(values)._replace(
        views=views,
        is_one_hot=all(x.is_one_hot for x in values),
        is_gate=all(x.is_gate for x in values),
        remainders=frozenset().union(*(x.remainders for x in values)),
    )


def map_axes(value: Value, change: Callable[[tuple[Axes, ...]], tuple[Axes, ...]]) -> Value:
    """Apply `change` to the axis mapping of every weight that a value holds."""

    def changed(views: frozenset[View]) -> frozenset[View]:
        return frozenset(view._replace(axes=change(view.axes)) for view in views)

    return value._replace(views=changed(value.views), remainders=changed(value.remainders), terms=())


def ignore_scales(equation: Equation, operands: Sequence[Value]) -> list[Value]:
    """Replace the operands that only rescale a weight by empty abstract values, so that it stays a weight.

    Such operands are scalars, and activations that come from the weight itself, as in spectral normalization.
    """
    weights = {view.argument for x in operands if x.is_weight for view in x.views if is_plain_matrix(view)}
    if not weights:
        return list(operands)

    def is_scale(operand: Value, variable: Any) -> bool:
        if operand.is_activation and operand.passed and operand.passed <= weights:
            return True
        return not operand.is_weight and math.prod(variable_shape(variable)) == 1

    are_scales = [is_scale(*pair) for pair in zip(operands, equation.invars, strict=True)]
    is_normalized = any(x.is_activation for x in itertools.compress(operands, are_scales))
    remaining = [Value() if is_dropped else x for x, is_dropped in zip(operands, are_scales, strict=True)]
    if not is_normalized:
        return remaining
    return [x._replace(views=frozenset(view._replace(is_normalized=True) for view in x.views)) for x in remaining]


def propagate_operation(equation: Equation, operands: Sequence[Value], views: Sequence[tuple[int, View]]) -> Value:
    """Compute the abstract result of an operation that is no matmul and no lookup.

    `views` has the weights as they lie in the result, each with the index of its operand.
    """
    name = equation.primitive.name
    arrays = [i for i, x in enumerate(equation.invars) if math.prod(variable_shape(x)) > 1]
    value = merge_operands(operands)
    # If the weights are broadcast against a fixed array, that array is a batch, and they act as its biases or gains.
    meets_batch = any(operands[i].source == Source.FIXED for i in arrays) and not any(
        is_plain_matrix(v) for _, v in views
    )
    activations = {i for i in arrays if operands[i].is_activation and travels(equation.invars[i].aval)}
    kept = set()
    for i, view in views:
        if view.is_modulated and (name in _NONLINEAR or name in ("add", "sub")):
            continue  # it has become part of an activation
        if not meets_batch and not activations - {i}:
            kept.add(view)
        elif view.has_two_axes:
            kept.add(view._replace(is_modulated=True))
    value = value._replace(views=frozenset(kept), is_one_hot=_is_one_hot(equation, operands, arrays))
    value = value._replace(is_gate=_is_gate(equation, operands, arrays))
    if meets_batch and not value.is_activation:
        value = value._replace(source=Source.FIXED)
    if name in _NONLINEAR:
        return value._replace(activated=value.passed)
    if name == "stop_gradient" and value.is_activation:  # what follows does not train the matrices before it
        return value._replace(passed=frozenset(), activated=frozenset(), adapters=frozenset())
    if name == "add":
        beside_layer = (
            x.passed - other.passed for x, other in (operands, operands[::-1]) if other.is_after_fixed_layer
        )
        return value._replace(adapters=value.adapters.union(*beside_layer))
    if name == "mul" and len(arrays) == 2:
        terms = zip(operands, equation.invars, strict=True)
        return value._replace(terms=tuple((x._replace(terms=()), variable_shape(variable)) for x, variable in terms))
    if name == "transpose":

        def permuted(dimensions: tuple) -> tuple:
            return tuple(dimensions[d] for d in equation.params["permutation"])

        return value._replace(terms=tuple((map_axes(x, permuted), permuted(shape)) for x, shape in operands[0].terms))
    return value._replace(terms=operands[0].terms) if name == "convert_element_type" else value


def is_plain_matrix(view: View) -> bool:
    """Return whether a weight is still a matrix, or a factor of one, neither broadcast nor changed by activations."""
    is_repeated = NO_AXES.union(*view.axes) >= COPIES
    return (view.has_two_axes or view.as_factor is not None) and not view.is_modulated and not is_repeated


def _is_one_hot(equation: Equation, operands: Sequence[Value], arrays: Sequence[int]) -> bool:
    """Return whether the result is a test for equality, or one that has only been rearranged or scaled."""
    if len(arrays) != 1 or not operands[arrays[0]].is_one_hot:
        return equation.primitive.name == "eq"
    return _keeps_axes(equation, arrays[0])


def _is_gate(equation: Equation, operands: Sequence[Value], arrays: Sequence[int]) -> bool:
    """Return whether the result is an exponential or a sigmoid, also after it has been normalized or rearranged."""
    name = equation.primitive.name
    if name in _NONLINEAR:
        return name in ("exp", "logistic")
    if name == "div":
        return operands[0].is_gate
    return len(arrays) == 1 and operands[arrays[0]].is_gate and _keeps_axes(equation, arrays[0])


def _keeps_axes(equation: Equation, operand: int) -> bool:
    """Return whether an equation only rearranges or rescales this operand."""
    return (
        follow_operation(whole_view(0, len(variable_shape(equation.invars[operand]))), equation, operand, 0) is not None
    )


def variable_shape(variable: Any) -> Shape:
    return getattr(variable.aval, "shape", ())
