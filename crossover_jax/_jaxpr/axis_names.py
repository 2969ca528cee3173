"""Finds, renames and removes the named axes that a function's collectives use."""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

import jax
from jax import lax

from crossover_jax._jaxpr.evaluation import as_function, bind
from crossover_jax._jaxpr.reading import (
    CALLS,
    CHECKPOINTS,
    CONTROL_FLOW,
    Equation,
    Program,
    bodies,
    contains,
    equations,
    named_axes,
    source_line,
)
from crossover_jax._jaxpr.rewriting import replace


def find_axis_users(program: Program, name: str) -> dict[str, str]:
    """Find the collectives over the axis `name`, and map the traceback of each to its source line."""
    collectives = (equation for equation in equations(program) if name in named_axes(equation))
    return {str(equation.source_info.traceback): source_line(equation) for equation in collectives}


def call_with_axis_aliases(function: Callable[[], Any], aliases: Collection[str], axis: str) -> Any:
    """Call `function` with each of the `aliases` as another name of the bound `axis`.

    >>> total = lambda x: call_with_axis_aliases(lambda: lax.psum(x, "batch"), ["batch"], "worker")
    >>> jax.vmap(total, axis_name="worker")(jax.numpy.arange(3)).tolist()
    [3, 3, 3]
    """

    def rename_axes(equation: Equation, *operands: Any) -> list[Any]:
        if bodies(equation):  # such as a function whose derivative is traced only later, without the aliases
            raise ValueError(
                f"a collective inside the {equation.primitive.name} at {source_line(equation)} must name the axis "
                f"{axis!r}, got one of {list(aliases)}: rename it there."
            )
        key = "axes" if "axes" in equation.params else "axis_name"
        names = jax.tree.map(lambda name: axis if name in aliases else name, equation.params[key])
        return bind(equation, *operands, **{key: names})

    if not aliases:
        return function()
    rewrite = partial(replace, matches=partial(_needs_axes, aliases), replacement=rename_axes)
    return _trace_rewrite_and_call(function, dict.fromkeys(aliases, lax.axis_size(axis)), rewrite)


def call_with_unit_axis(function: Callable[[], Any], axis: str) -> Any:
    """Call `function` as if the named `axis` had size 1, whether it is bound or not.

    >>> own_sum = lambda x: call_with_unit_axis(lambda: lax.psum(x, "i"), "i")
    >>> jax.vmap(own_sum, axis_name="i")(jax.numpy.arange(3)).tolist()
    [0, 1, 2]
    """
    return _trace_rewrite_and_call(function, {axis: 1}, partial(remove_unit_axes, names=[axis]))


def remove_unit_axes(program: Program, names: Sequence[str]) -> Program:
    """Rewrite a jaxpr that was traced with named axes of size 1, so that it runs without them.

    Only the collectives are wrapped in `vmap`, because some operations, such as `ragged_dot`, do not support it.
    """

    def bind_under_axes(equation: Equation, *operands: Any) -> list[Any]:
        if equation.primitive.name == "all_to_all":  # JAX gets its shape wrong if the operand is not mapped
            return call_under_axes(lambda: bind(equation, as_mapped(operands[0], names)), names)
        return call_under_axes(partial(bind, equation, *operands), names)

    return replace(program, partial(_needs_axes, names), bind_under_axes)


def as_mapped(x: jax.Array, names: Sequence[str]) -> jax.Array:
    """Return `x` as a value that `vmap` maps along these axes, even if it is the same for all workers."""
    return lax.select(lax.axis_index(tuple(names)) >= 0, x, x)


def call_under_axes(function: Callable[[], Any], names: Sequence[str]) -> Any:
    """Call `function` with these axis names bound by `vmap`, each with size 1."""
    if not names:
        return function()
    mapped = jax.vmap(partial(call_under_axes, function, names[1:]), axis_name=names[0], axis_size=1)
    return jax.tree.map(lambda leaf: leaf[0], mapped())


def _needs_axes(names: Collection[str], equation: Equation) -> bool:
    """Return whether an equation is a collective over one of these axes, or an opaque operation that holds one."""
    is_transparent = equation.primitive.name in (*CALLS, *CHECKPOINTS, *CONTROL_FLOW)
    return not is_transparent and contains(equation, lambda inner: not named_axes(inner).isdisjoint(names))


def _trace_rewrite_and_call(
    function: Callable[[], Any], sizes: dict[str, int], rewrite: Callable[[Program], Program]
) -> Any:
    """Trace `function` with named axes of these sizes, rewrite its jaxpr, and run the result."""
    program, shapes = jax.make_jaxpr(function, axis_env=list(sizes.items()), return_shape=True)()
    return jax.tree.unflatten(jax.tree.structure(shapes), as_function(rewrite(program))())
