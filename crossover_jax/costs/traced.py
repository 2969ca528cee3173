"""Counts the bytes that one worker's program sends, and its floating-point operations, from its jaxpr.

A function is traced on the values or shapes of one worker, not run. The body of a `scan` counts as often as it runs,
the body of a `while` once, and a conditional as its most expensive branch.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from crossover_jax._jaxpr.reading import Equation, named_axes, total_cost
from crossover_jax._jaxpr.tracing import trace_worker

_FREE = ("axis_index", "pvary")  # primitives that name an axis but send nothing


def wire_bytes(function: Callable[..., Any], *args: Any, axis: str = "worker", num_workers: int) -> float:
    """Count the bytes that one worker sends over `axis` in one call of `function`, averaged over the workers.

    A permute counts its message once for each pair of different workers. An all-reduce counts 2 (n − 1)/n times its
    operand, as on a ring. If `step` is a Python integer, `gossip` is traced without a conditional. Raises `ValueError`
    for an unknown collective.

    >>> import jax.numpy as jnp
    >>> from crossover_jax.exchange.mixing import average
    >>> wire_bytes(lambda x: average()(x, 0), jnp.zeros(100), num_workers=4)
    600.0
    """
    program = trace_worker(function, *args, axes={axis: num_workers})
    return sum((total_cost(eqn, partial(sent_bytes, axis, num_workers)) for eqn in program.eqns), 0.0)


def operations(function: Callable[..., Any], *args: Any, axes: dict[str, int] | None = None) -> float:
    """Count the floating-point operations of the matmuls and convolutions in one call of `function`.

    `function` is traced on values or shapes, not run; `axes` gives the names and sizes of the axes that it expects. A
    multiply-add counts as 2. The body of a `scan` counts once per iteration (unlike in XLA's own cost analysis), and
    that of a `while` once. Recomputation for a gradient counts again. Of a conditional, only the most expensive branch
    counts.

    >>> import jax.numpy as jnp
    >>> operations(lambda x: x @ x, jnp.zeros((10, 10)))
    2000.0
    """
    return sum((total_cost(eqn, _count_flops) for eqn in trace_worker(function, *args, axes=axes or {}).eqns), 0.0)


def _count_flops(eqn: Equation) -> float:
    """Count the floating-point operations of a matmul or convolution; any other equation has 0."""
    params = eqn.params
    if eqn.primitive.name == "dot_general":
        (contracted, _), _ = params["dimension_numbers"]
        return 2.0 * eqn.outvars[0].aval.size * math.prod(eqn.invars[0].aval.shape[d] for d in contracted)
    if eqn.primitive.name == "conv_general_dilated":
        kernel = eqn.invars[1].aval
        taps = kernel.size / kernel.shape[params["dimension_numbers"].rhs_spec[0]]
        return 2.0 * eqn.outvars[0].aval.size * taps / math.prod(params["lhs_dilation"])  # inserted zeros cost nothing
    return 0.0


def sent_bytes(axis: str, n: int, eqn: Equation) -> float:
    """Count the bytes that one of `n` workers sends over `axis` in a jaxpr equation, on average."""
    name, params = eqn.primitive.name, eqn.params
    if axis not in named_axes(eqn) or name in _FREE:
        return 0.0
    size = sum(v.aval.size * v.aval.dtype.itemsize for v in eqn.invars)
    if name == "ppermute":
        return size * sum(i != j for i, j in params["perm"]) / n
    if name in ("psum", "psum_invariant", "pmax", "pmin"):
        groups = params.get("axis_index_groups") or [range(n)]
        return size * 2 * (n - len(groups)) / n
    if name.startswith("all_gather"):
        return float(size * (n - 1))
    if name == "all_to_all":
        return size * (n - 1) / n
    known = "ppermute, psum, pmax, pmin, all_gather and all_to_all"
    raise ValueError(f"`wire_bytes` knows {known}, got {name} over axis {axis!r}.")
