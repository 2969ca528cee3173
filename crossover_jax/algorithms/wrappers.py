"""Finds optax's wrappers where they cannot work with gossip."""

import contextlib
import inspect
from collections.abc import Iterator
from types import FunctionType
from typing import Any

import jax
import optax

from crossover_jax._base.axes import OUTSIDE_STEP, STEP_CONTEXT

# The fields in which optax's optimizers keep squared gradients. Updates are divided by their square root.
SECOND_MOMENT_NAMES = ("nu", "exp_avg_sq", "sum_of_squares", "e_g")


def check_not_skipped() -> None:
    """Raise `ValueError` if `optax.apply_if_finite` is calling, in the user's own `pmap` or `shard_map`.

    `per_worker` finds any such condition in the jaxpr. Elsewhere only the stack shows it.
    """
    if STEP_CONTEXT.get() is not OUTSIDE_STEP or not jax.sharding.get_abstract_mesh().manual_axes:
        return
    code, frame = _get_code(optax.apply_if_finite(optax.identity(), 1)), inspect.currentframe()
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back
    if frame is not None:
        raise ValueError(
            "`optax.apply_if_finite` must not wrap an optimizer that exchanges: a worker with a NaN would send "
            "nothing, and the others would wait forever. Remove it, since such an update is skipped anyway."
        )


def keeps_params_nonnegative(optimizer: optax.GradientTransformation) -> bool:
    """Return whether an optimizer was built from `optax.keep_params_nonnegative`, whose state is empty."""
    return _get_code(optax.keep_params_nonnegative()) in _list_nested_code(optimizer.update, set())


def _get_code(transformation: Any) -> Any:
    """Return the code of a transformation's `update`, which all transformations of its kind share."""
    return transformation.update.__code__


def _list_nested_code(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield the code of a function, and of all functions that it closes over, also inside tuples and dicts."""
    if id(value) in seen:  # a function or a container may hold itself
        return
    seen.add(id(value))
    if isinstance(value, FunctionType):
        yield value.__code__
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # a variable that was never bound leaves its cell empty
                yield from _list_nested_code(cell.cell_contents, seen)
    elif isinstance(value, tuple | list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _list_nested_code(item, seen)
