"""Floating-point operations of a traced program."""

import math
from collections.abc import Callable
from typing import Any

from crossover_jax.traced import Equation, total, trace_worker


def operations(function: Callable[..., Any], *args: Any, axes: dict[str, int] | None = None) -> float:
    """Floating-point operations of the matrix products and convolutions in one call of `function`.

    `function` is traced on values or shapes, not run; `axes` gives the names and sizes of the axes that it expects. A
    multiply-add counts as 2. The body of a `scan` counts once per iteration (unlike in XLA's own cost analysis), and
    that of a `while` once. Recomputation for a gradient counts again. Of a conditional, only the most expensive branch
    counts.

    >>> import jax.numpy as jnp
    >>> operations(lambda x: x @ x, jnp.zeros((10, 10)))
    2000.0
    """
    return total(trace_worker(function, *args, axes=axes or {}).jaxpr, _multiplications)


def _multiplications(eqn: Equation) -> float:
    params = eqn.params
    if eqn.primitive.name == "dot_general":
        (contracted, _), _ = params["dimension_numbers"]
        return 2.0 * eqn.outvars[0].aval.size * math.prod(eqn.invars[0].aval.shape[d] for d in contracted)
    if eqn.primitive.name == "conv_general_dilated":
        kernel = eqn.invars[1].aval
        taps = kernel.size / kernel.shape[params["dimension_numbers"].rhs_spec[0]]
        return 2.0 * eqn.outvars[0].aval.size * taps / math.prod(params["lhs_dilation"])  # inserted zeros cost nothing
    return 0.0
