"""Follows the axes of an argument through the equations that only rearrange or rescale it.

Here an *axis* belongs to the original argument, a weight, and a *dimension* to a value that is computed from it. A
`View` maps dimensions to axes.
"""

import itertools
import math
from typing import NamedTuple

from crossover_jax._jaxpr.reading import Equation

Axes = frozenset[int]
NO_AXES: Axes = frozenset()
COPIES: Axes = frozenset({-1})  # marks a dimension along which the argument is repeated

# Primitives that leave every dimension where it is.
_AXIS_PRESERVING = (
    *("add", "add_any", "sub", "mul", "div", "rem", "max", "min", "clamp", "select_n", "neg", "abs", "sign"),
    *("pow", "integer_pow", "square", "sqrt", "rsqrt", "exp", "exp2", "expm1", "log", "log1p", "logistic", "erf"),
    *("tanh", "sin", "cos", "round", "floor", "ceil", "real", "imag", "conj", "complex", "erfc"),
    *("convert_element_type", "reduce_precision", "copy", "stop_gradient", "name", "optimization_barrier"),
    *("sharding_constraint", "reshard", "mesh_cast", "device_put", "layout_constraint", "pvary", "psum"),
    *("slice", "dynamic_slice", "split", "rev", "pad", "concatenate", "tile"),
)
_UPDATING = ("scatter", "dynamic_update_slice")  # these overwrite some entries, such as the row of a padding token
_JOINING = ("concatenate", "pad", "tile")


class View(NamedTuple):
    """A value that is a rearranged or rescaled weight, or a part of one, with the origin of each dimension."""

    argument: int
    axes: tuple[Axes, ...]  # for each dimension of the value, the argument's axes that it is made of
    is_looked_up: bool = False  # the value was selected by indices, as in an embedding lookup
    is_modulated: bool = False  # activations have changed its values
    is_normalized: bool = False  # it has been scaled by a result of its own products, as by spectral normalization
    as_factor: tuple[Axes, Axes] | None = None  # after a product with another weight: the summed axes, and the kept

    def along(self, dimensions: tuple[int, ...] | list[int]) -> Axes:
        """Return the weight's axes that these dimensions of the value come from."""
        return NO_AXES.union(*(self.axes[dimension] for dimension in dimensions))

    @property
    def has_two_axes(self) -> bool:
        """Whether the value still spans at least two axes of its weight."""
        return len(NO_AXES.union(*self.axes) - COPIES) > 1


def whole_view(argument: int, ndim: int) -> View:
    """Start tracking a weight: each dimension maps to the weight's own axis."""
    return View(argument, tuple(frozenset({axis}) for axis in range(ndim)))


def follow_operation(view: View, equation: Equation, operand: int, result: int) -> View | None:
    """Follow a weight's axes from an operand of an equation to a result.

    Returns None unless the equation is known to rearrange or rescale it.
    """
    name, params = equation.primitive.name, equation.params
    before, after = (getattr(x.aval, "shape", ()) for x in (equation.invars[operand], equation.outvars[result]))
    axes = list(view.axes)
    if name == "transpose":
        axes = [axes[dimension] for dimension in params["permutation"]]
    elif name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
        axes = _reshape_axes(axes, before, after)
    elif name == "broadcast_in_dim":
        sources = {dimension: i for i, dimension in enumerate(params["broadcast_dimensions"])}
        axes = [axes[sources[d]] if d in sources else NO_AXES for d in range(len(after))]
        axes = _mark_broadcasts(axes, [before[sources[d]] if d in sources else 1 for d in range(len(after))], after)
    elif name == "stack":
        axes.insert(params["axis"], NO_AXES)
    elif name == "unstack":
        del axes[params["axis"]]
    elif (name == "all_gather" and params["tiled"]) or (name.startswith(_UPDATING) and operand == 0):
        pass
    elif name not in _AXIS_PRESERVING:
        return None
    elif not before:  # a scalar operand
        axes = [COPIES] * len(after)
    elif name not in _JOINING:
        axes = _mark_broadcasts(axes, before, after)
    return view._replace(axes=tuple(axes)) if len(axes) == len(after) else None


def follow_reshape(view: View, equation: Equation, argument_shape: tuple[int, ...]) -> View:
    """Follow a weight's axes through a `reshape`. A flattened weight gets its own axes back with its shape."""
    before, after = equation.invars[0].aval.shape, equation.outvars[0].aval.shape
    order = equation.params["dimensions"] or range(len(before))
    axes = _reshape_axes([view.axes[d] for d in order], tuple(before[d] for d in order), after)
    is_in_order = all(d in axes[d] for d, size in enumerate(after) if size > 1)
    if after == argument_shape and is_in_order and view.as_factor is None:
        return view._replace(axes=whole_view(view.argument, len(after)).axes)
    return view._replace(axes=tuple(axes))


def follow_gather(view: View, equation: Equation) -> tuple[View, Axes]:
    """Follow a weight's axes through a `gather`, and also return those along which it is indexed."""
    numbers = equation.params["dimension_numbers"]
    dropped = (*numbers.collapsed_slice_dims, *numbers.operand_batching_dims)
    kept = iter(axes for dimension, axes in enumerate(view.axes) if dimension not in dropped)
    axes = [next(kept) if d in numbers.offset_dims else NO_AXES for d in range(equation.outvars[0].aval.ndim)]
    return view._replace(axes=tuple(axes)), view.along(numbers.start_index_map)


def follow_tile(view: View, equation: Equation) -> View:
    """Follow a weight's axes through `jnp.tile`, which broadcasts the dimensions of size 1."""
    axes = _mark_broadcasts(list(view.axes), equation.invars[0].aval.shape, equation.outvars[0].aval.shape)
    return view._replace(axes=tuple(axes))


def _mark_broadcasts(axes: list[Axes], before: tuple[int, ...] | list[int], after: tuple[int, ...]) -> list[Axes]:
    """Mark the dimensions that grow from size 1 as holding copies of the weight."""
    return [COPIES if old == 1 != new else each for each, old, new in zip(axes, before, after, strict=False)]


def _reshape_axes(axes: list[Axes], before: tuple[int, ...], after: tuple[int, ...]) -> list[Axes]:
    """Return the weight's axes that each dimension comes from after a reshape.

    A new dimension is made of the old ones whose range of strides overlaps its own.
    """
    if before == after:
        return axes

    def strides(shape: tuple[int, ...]) -> list[tuple[int, int]]:
        return list(itertools.pairwise(math.prod(shape[:d]) for d in range(len(shape) + 1)))

    old = list(zip(axes, strides(before), strict=True))
    return [
        NO_AXES.union(*(each for each, (first, last) in old if max(first, start) < min(last, end)))
        for start, end in strides(after)
    ]
