"""Runs a function after every k-th step: by a conditional, or without one inside a `period`."""

import contextlib
import contextvars
from collections.abc import Callable

import jax
import numpy as np
from jax import lax
from jaxtyping import Array, Integer

from crossover_jax._base.axes import Axis, all_axes, check_axis, same_on_all_workers, set_temporarily, vary
from crossover_jax._base.leaves import PyTree, unwrap_static_leaves, wrap_static_leaves
from crossover_jax.backends.cpu_hosts import tracing_conditional

Step = Integer[Array, ""] | int | np.integer


class PeriodPosition:
    """The position of the step that is being traced within a `period`, a program of several steps."""

    def __init__(self, step: Array, length: int, is_last: bool) -> None:
        self.step, self.length, self.is_last = step, length, is_last
        self.was_asked = False  # whether `is_due` used the position, so that the last step needs its own trace


_POSITION: contextvars.ContextVar[PeriodPosition | None] = contextvars.ContextVar("place", default=None)


def tracing_at(position: PeriodPosition) -> contextlib.AbstractContextManager[None]:
    """Return a context that tells `is_due` which step of a multi-step program is being traced."""
    return set_temporarily(_POSITION, position)


def is_in_period(step: Step) -> bool:
    """Return whether this is a step that `period` is tracing."""
    return (position := _POSITION.get()) is not None and step is position.step


def is_due(step: Step, every: int) -> bool | None:
    """Return whether `step` is the last of an interval of `every` steps, or None if that is unknown while tracing."""
    if isinstance(step, int | np.integer):
        return bool(step % every == every - 1)
    position = _POSITION.get()
    # Compare by identity: the position holds for the tracer that `period` passed in, not for values derived from it.
    if position is None or step is not position.step or every % position.length:
        return None
    if position.is_last and every != position.length:  # only the running program knows which period this is
        return None
    position.was_asked = True
    return position.is_last


def apply_every(
    every: int, step: Step, function: Callable[[PyTree, Step], PyTree], tree: PyTree, axis: Axis | None
) -> PyTree:
    """Apply `function` to `tree` after every `every` steps, and return `tree` unchanged at other steps.

    The function also gets the number of its earlier calls. All workers decide alike.
    """
    for name in all_axes(axis):
        check_axis(name)
    if every == 1:
        return function(tree, step)
    due = is_due(step, every)
    if due is not None:
        return function(tree, step // every) if due else tree
    step, wrapped = (
        same_on_all_workers(step),
        wrap_static_leaves(tree),
    )  # `lax.cond` would reject the functions in Equinox modules
    # Both branches must have the same type, and what an exchange returns varies between workers.
    for name in all_axes(axis):
        wrapped = jax.tree.map(lambda x, name=name: vary(x, name), wrapped)
    due = step % every == every - 1
    with tracing_conditional():
        wrapped = lax.cond(
            due, lambda x: wrap_static_leaves(function(unwrap_static_leaves(x), step // every)), lambda x: x, wrapped
        )
    return jax.tree.map(lambda _, x: unwrap_static_leaves(x), tree, wrapped)
