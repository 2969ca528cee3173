"""Convolutions that are as fast inside a loop as outside, on CPUs.

XLA:CPU has a fast kernel only for images in the order NHWC and filters in HWIO. It transposes other convolutions, such
as those of gradients, to that order. But it misses those inside a loop, which then take several times as long.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend import core

from crossover_jax.costs.traced import contains, map_bodies


def with_channels_last(function: Callable) -> Callable:
    """The same function of pytrees of arrays, with transposes around its convolutions."""

    def rewritten(*args: Any) -> Any:
        trace, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
        if not any(contains(equation, is_convolution) for equation in trace.eqns):
            return function(*args)
        outputs = core.jaxpr_as_fun(core.ClosedJaxpr(channels_last(trace.jaxpr), trace.consts))(*jax.tree.leaves(args))
        return jax.tree.unflatten(jax.tree.structure(shapes), outputs)

    return rewritten


def is_convolution(equation: core.JaxprEqn) -> bool:
    return equation.primitive is lax.conv_general_dilated_p


def _is_sharded_explicitly(equation: Any) -> bool:
    return any(any(variable.aval.sharding.spec) for variable in (*equation.invars, *equation.outvars))


def channels_last(jaxpr: core.Jaxpr) -> core.Jaxpr:
    """The same program, with transposes around its convolutions."""
    return jaxpr.replace(eqns=[_rewritten_equation(equation) for equation in jaxpr.eqns])


def _rewritten_equation(equation: core.JaxprEqn) -> core.JaxprEqn:
    if is_convolution(equation) and not _is_sharded_explicitly(equation):
        convolution = jax.jit(partial(_convolution, **equation.params))
        (call,) = jax.make_jaxpr(convolution)(*(operand.aval for operand in equation.invars)).eqns
        return equation.replace(primitive=call.primitive, params=call.params)
    return map_bodies(channels_last, equation) if contains(equation, is_convolution) else equation


def _convolution(
    images: jax.Array, filters: jax.Array, *, dimension_numbers: lax.ConvDimensionNumbers, **params: Any
) -> jax.Array:
    last = images.ndim - 1
    nhwc = (0, last, *range(1, last))  # the axes of the batch, of channels, and of space
    hwio = (last, last - 1, *range(last - 1))  # of output channels, of input channels, and of space
    outputs = lax.conv_general_dilated_p.bind(
        jnp.moveaxis(images, dimension_numbers.lhs_spec, nhwc),
        jnp.moveaxis(filters, dimension_numbers.rhs_spec, hwio),
        dimension_numbers=lax.ConvDimensionNumbers(nhwc, hwio, nhwc),
        **params | {"out_sharding": None},  # it shards no axis
    )
    return jnp.moveaxis(outputs, nhwc, dimension_numbers.out_spec)
