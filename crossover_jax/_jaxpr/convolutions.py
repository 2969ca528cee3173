"""Transposes convolutions so that, on CPUs, they are as fast inside a loop as outside.

XLA:CPU has a fast kernel only for images in the order NHWC and filters in HWIO. It transposes other convolutions, such
as those of gradients, to that order. But it misses those inside a loop, which then take several times as long.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax._jaxpr.evaluation import bind
from crossover_jax._jaxpr.reading import Equation, Program
from crossover_jax._jaxpr.rewriting import replace, rewrite_function


def with_channels_last(function: Callable) -> Callable:
    """Wrap a function of pytrees of arrays so that its convolutions run in the NHWC layout."""
    return rewrite_function(function, channels_last)


def channels_last(program: Program) -> Program:
    """Rewrite a jaxpr so that its convolutions run in the NHWC layout, with transposes around them."""
    return replace(program, lambda x: is_convolution(x) and not _is_sharded_explicitly(x), _convolve_channels_last)


def is_convolution(equation: Equation) -> bool:
    return equation.primitive is lax.conv_general_dilated_p


def _is_sharded_explicitly(equation: Equation) -> bool:
    """Return whether any operand or result of an equation is sharded over an Explicit mesh axis."""
    return any(any(variable.aval.sharding.spec) for variable in (*equation.invars, *equation.outvars))


def _convolve_channels_last(equation: Equation, images: jax.Array, filters: jax.Array) -> list[jax.Array]:
    """Run a convolution in the NHWC layout, and transpose its result back."""
    order = equation.params["dimension_numbers"]
    last = images.ndim - 1
    nhwc = (0, last, *range(1, last))  # the axes of the batch, of channels, and of space
    hwio = (last, last - 1, *range(last - 1))  # of output channels, of input channels, and of space
    (outputs,) = bind(
        equation,
        jnp.moveaxis(images, order.lhs_spec, nhwc),
        jnp.moveaxis(filters, order.rhs_spec, hwio),
        dimension_numbers=lax.ConvDimensionNumbers(nhwc, hwio, nhwc),
        out_sharding=None,  # it shards no axis
    )
    return [jnp.moveaxis(outputs, nhwc, order.out_spec)]
