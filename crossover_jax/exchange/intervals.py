"""What happens only after every k-th step: a single step needs a conditional, in a `period` it is known in advance."""

import contextlib
import contextvars
from collections.abc import Callable

import jax
import numpy as np
from jax import lax
from jaxtyping import Array, Integer

from crossover_jax._base.axes import Axis, all_axes, check_axis, holding, same_on_all_workers, vary
from crossover_jax._base.leaves import PyTree, seal, unseal
from crossover_jax.backends.cpu_hosts import tracing_conditional

Step = Integer[Array, ""] | int | np.integer


class Place:
    """The position in its period of the step that is being traced."""

    def __init__(self, step: Array, first: Step, length: int, is_last: bool) -> None:
        self.step, self.first, self.length, self.is_last = step, first, length, is_last
        self.was_asked = False  # whether another place would have made another program


_PLACE: contextvars.ContextVar[Place | None] = contextvars.ContextVar("place", default=None)


def tracing_at(place: Place) -> contextlib.AbstractContextManager[None]:
    return holding(_PLACE, place)


def first_of_program(step: Step) -> Step:
    """The first step of the period that gave `step`, or else `step`."""
    place = _PLACE.get()
    return place.first if place is not None and step is place.step else step


def is_due(step: Step, every: int) -> bool | None:
    """Whether `step` is the last of `every` steps; None where only the running program can tell."""
    if isinstance(step, int | np.integer):
        return bool(step % every == every - 1)
    place = _PLACE.get()
    # It must be the very step that `period` gave: nothing is known about a step that was computed from it.
    if place is None or step is not place.step or every % place.length:
        return None
    if place.is_last and every != place.length:  # only the running program knows which period this is
        return None
    place.was_asked = True
    return place.is_last


def after_each(
    every: int, step: Step, function: Callable[[PyTree, Step], PyTree], tree: PyTree, axis: Axis | None
) -> PyTree:
    """`function(tree, number of earlier calls)` after every `every` steps, else `tree`; all workers decide alike."""
    for name in all_axes(axis):
        check_axis(name)
    if every == 1:
        return function(tree, step)
    due = is_due(step, every)
    if due is not None:
        return function(tree, step // every) if due else tree
    step, sealed = same_on_all_workers(step), seal(tree)  # functions in Equinox modules are no leaves for JAX
    # Both branches must have the same type, and what an exchange returns varies between workers.
    for name in all_axes(axis):
        sealed = jax.tree.map(lambda x, name=name: vary(x, name), sealed)
    due = step % every == every - 1
    with tracing_conditional():
        sealed = lax.cond(due, lambda x: seal(function(unseal(x), step // every)), lambda x: x, sealed)
    return jax.tree.map(lambda _, x: unseal(x), tree, sealed)
