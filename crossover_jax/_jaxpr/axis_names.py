"""The named axes of a function: who uses one, and the same function where one means something else."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import jax
from jax import lax

from crossover_jax._jaxpr.evaluation import bind, evaluate
from crossover_jax._jaxpr.reading import (
    Equation,
    Program,
    axes_of,
    bodies,
    contains,
    equations,
    is_program,
    jaxpr_of,
    source_line,
)
from crossover_jax._jaxpr.rewriting import traced_body

_CALLS = ("jit", "closed_call", "remat2", "checkpoint", "scan", "while", "cond")


def users_of(program: Program, name: str) -> dict[str, str]:
    """For each collective over the axis `name`, the Python calls that led to it, and the last of them."""
    collectives = (equation for equation in equations(program) if name in axes_of(equation))
    return {str(equation.source_info.traceback): source_line(equation) for equation in collectives}


def with_aliases(function: Callable[[], Any], aliases: Collection[str], axis: str) -> Any:
    """What `function` returns if each of the `aliases` is another name of the bound `axis`.

    >>> total = lambda x: with_aliases(lambda: lax.psum(x, "batch"), ["batch"], "worker")
    >>> jax.vmap(total, axis_name="worker")(jax.numpy.arange(3)).tolist()
    [3, 3, 3]
    """

    def renamed(equation: Equation, *operands: Any) -> list[Any]:
        if bodies(equation):  # such as a function whose derivative is traced only later, without the aliases
            raise ValueError(
                f"a collective inside the {equation.primitive.name} at {source_line(equation)} must name the axis "
                f"{axis!r}, got one of {list(aliases)}: rename it there."
            )
        key = "axes" if "axes" in equation.params else "axis_name"
        names = jax.tree.map(lambda name: axis if name in aliases else name, equation.params[key])
        return bind(equation, *operands, **{key: names})

    return _with_axes(function, dict.fromkeys(aliases, lax.axis_size(axis)), renamed) if aliases else function()


def with_axis_of_one(function: Callable[[], Any], axis: str) -> Any:
    """What `function` returns if `axis` has size 1, whether it is bound or not.

    Only its collectives run under `vmap`, which some operations cannot, such as `ragged_dot`.

    >>> jax.vmap(lambda x: with_axis_of_one(lambda: lax.psum(x, "i"), "i"), axis_name="i")(jax.numpy.arange(3)).tolist()
    [0, 1, 2]
    """

    def alone(equation: Equation, *operands: Any) -> list[Any]:
        return [x[0] for x in jax.vmap(partial(bind, equation, *operands), axis_name=axis, axis_size=1)()]

    return _with_axes(function, {axis: 1}, alone)


def _with_axes(function: Callable[[], Any], sizes: dict[str, int], collective: Callable[..., list[Any]]) -> Any:
    """Traces `function` with these axes. `collective(equation, *operands)` stands for what uses one of them."""

    def run(program: Program, *args: Any) -> list[Any]:
        return evaluate(program, args, apply)

    def apply(equation: Equation, *operands: Any) -> list[Any]:
        if not contains(equation, lambda inner: not axes_of(inner).isdisjoint(sizes)):
            return bind(equation, *operands)
        if equation.primitive.name not in _CALLS:
            return collective(equation, *operands)

        def traced_anew(value: Any) -> Any:
            if type(value) is tuple:
                return tuple(map(traced_anew, value))
            if not is_program(value):
                return value
            return traced_body(equation, partial(run, value), [x.aval for x in jaxpr_of(value).invars])

        return bind(equation, *operands, **{key: traced_anew(value) for key, value in equation.params.items()})

    program, shapes = jax.make_jaxpr(function, axis_env=list(sizes.items()), return_shape=True)()
    return jax.tree.unflatten(jax.tree.structure(shapes), run(program))
