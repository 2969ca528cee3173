"""Finds optax's wrappers and optimizers where they cannot work with gossip."""

import contextlib
import inspect
from collections.abc import Iterator
from types import FunctionType
from typing import Any

import jax
import optax

from crossover_jax._base.axes import OUTSIDE_STEP, STEP_CONTEXT
from crossover_jax._base.leaves import PyTree, contains_node, is_masked
from crossover_jax.algorithms.optimizers import match_class_names

# The fields in which optax's optimizers keep squared gradients. Updates are divided by their square root.
SECOND_MOMENT_NAMES = ("nu", "exp_avg_sq", "sum_of_squares", "e_g")


def check_not_adaptive(state: PyTree) -> None:
    """Raise `ValueError` if this is the state of an optimizer of optax that normalizes each element's gradient."""
    has_other_fields = match_class_names("ScaleByAdanState", "FactoredState", "ScaleByLionState")

    def is_adaptive(node: Any) -> bool:
        has_squares = not set(getattr(type(node), "_fields", ())).isdisjoint(SECOND_MOMENT_NAMES)
        return type(node).__module__.startswith("optax.") and (has_squares or has_other_fields(node))

    # Beside a second kind of momentum, as in Muon, Adam trains only some leaves, and cannot be replaced alone.
    is_mixed = contains_node(state, match_class_names("TraceState", "MuonState"))
    for node in filter(is_adaptive, jax.tree.leaves(state, is_leaf=is_adaptive)):
        if not (is_mixed and contains_node(node, is_masked)):
            raise ValueError(
                f"`optimizer` must not divide by the noise of one worker's gradient, got a `{type(node).__name__}`, "
                "whose steps are up to √n times too short for n workers. For Adam or AdamW, replace both calls by "
                "`crossover_adamw(learning_rate)`, and for RMSProp add `b1=0, b2=decay, weight_decay=0`. In a chain, "
                "replace only `scale_by_adam` by `scale_by_gossip_adam(n, b2=0.999)`, or `adamw` by "
                "`gossip_adamw(learning_rate, n, b2=0.999)`. Any other keeps its steps in "
                "`as_optax(allreduce_sgd(optimizer))`; `as_optax(crossover_sgd(optimizer, n))` needs a higher rate."
            )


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
