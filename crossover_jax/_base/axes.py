"""Looks up and checks the named axis of the workers while a step is traced."""

import contextlib
import contextvars
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
from jax import lax

Axis = str | tuple[str, ...]
# When each device holds several workers, the worker axis is split into a `shard_map` axis and a `vmap` axis.
DEVICE_AXIS = "worker_device"
LOCAL_AXIS = "worker_on_device"


class StepContext(NamedTuple):
    """What `per_worker` tells the exchanges in the step that it traces."""

    axes: tuple[str, ...]  # the named axes of the workers
    is_sharded: bool  # whether the state is sharded over a worker's devices


OUTSIDE_STEP = StepContext(("worker",), False)  # the default, outside of any `per_worker`
STEP_CONTEXT: contextvars.ContextVar[StepContext] = contextvars.ContextVar("around", default=OUTSIDE_STEP)


@contextlib.contextmanager
def set_temporarily(variable: contextvars.ContextVar, value: Any) -> Iterator[None]:
    """Set a context variable for the duration of a `with` block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def axis_or_default(axis: Any) -> str:
    """Return the axis along which to exchange: `axis` if given, else "worker" or the step's only worker axis."""
    axes = STEP_CONTEXT.get().axes
    if axis is None and ("worker" in axes or len(axes) == 1):
        return "worker" if "worker" in axes else axes[0]
    if not isinstance(axis, str):
        raise ValueError(
            f"`axis` must be one name, got {axis!r}: exchange along one of {axes}, then along the other (`chain`)."
        )
    return axis


def all_axes(axis: Axis | None) -> tuple[str, ...]:
    """Return `axis` as a tuple of names, or all axes of the workers if it is None."""
    if axis is None:
        return STEP_CONTEXT.get().axes
    return (axis,) if isinstance(axis, str) else axis


def check_axis(axis: str, num_workers: int | None = None) -> None:
    """Raise `ValueError` if nothing binds the axis, or if it has another number of workers."""
    if not is_bound(axis):
        raise ValueError(
            f"axis {axis!r} is not bound: call the step through `per_worker`, or inside `jax.shard_map`, or on one "
            f"device inside `jax.vmap(..., axis_name={axis!r})`. If your `jax.pmap` or mesh has another name for it, "
            'give the algorithm that name, as `axis="batch"`.'
        )
    if num_workers not in (None, size := lax.axis_size(axis)):
        raise ValueError(f"`num_workers` of the exchange must be {size}, as on axis {axis!r}, got {num_workers}.")


def check_num_workers(num_workers: int) -> None:
    """Raise `ValueError` if an optimizer was built for another number of workers than the step has.

    With two worker axes, `num_workers` may also be the size of one of them. A step with a single worker is not checked:
    it may run as a job of its own, whose optimizer is built for the number of all such jobs.
    """
    sizes = [lax.axis_size(name) for name in STEP_CONTEXT.get().axes if is_bound(name)]
    if math.prod(sizes) > 1 and num_workers not in (*sizes, math.prod(sizes)):
        raise ValueError(
            f"`num_workers` of the optimizer must be {math.prod(sizes)}, the workers of this step, got {num_workers}."
        )


def is_simulated(axis: str) -> bool:
    """Return whether one device simulates all workers along `axis` by `vmap`, rather than a mesh holding them."""
    if are_devices_shared() and axis in STEP_CONTEXT.get().axes:
        return False
    return axis not in jax.sharding.get_abstract_mesh().manual_axes


def mesh_platform() -> str | None:
    """Return the platform of the mesh around the running trace. None where there is none, or it has no devices."""
    return getattr(jax.sharding.get_abstract_mesh().abstract_device, "platform", None)


def are_devices_shared() -> bool:
    """Return whether each of several devices holds several workers."""
    return DEVICE_AXIS in jax.sharding.get_abstract_mesh().manual_axes


def vary(x: jax.Array, axis: str) -> jax.Array:
    """Give a value the type of one that varies over `axis`, where `shard_map` checks such types (`check_vma=True`)."""
    if checks_types(axis) and axis not in _varying_axes(x):
        return lax.pcast(x, axis, to="varying")
    return x


def checks_types(axis: str) -> bool:
    """Return whether the enclosing `shard_map` has `check_vma=True`. That of `per_worker` does not."""
    return axis in _varying_axes(lax.axis_index(axis))


def _varying_axes(x: Any) -> frozenset[str]:
    """Return the manual mesh axes over which a value varies, according to its type."""
    aval = jax.typeof(x)
    return aval.vma if hasattr(aval, "vma") else aval.manual_axis_type.varying  # `vma` until JAX 0.10.1


def is_bound(axis: str) -> bool:
    """Return whether an enclosing `shard_map` or `vmap` binds this axis name."""
    try:
        return lax.axis_size(axis) > 0
    except NameError:
        return False


def mark(name: str, static_argnames: tuple[str, ...] = ()) -> Callable[[Callable[..., Any]], Any]:
    """Return a decorator that jits a function under `name`, so that passes can find its calls in a jaxpr.

    `name` should contain a dot, so that it cannot clash with the name of a user's function.
    """

    def decorate(function: Callable[..., Any]) -> Any:
        function.__name__ = name
        return jax.jit(function, static_argnames=static_argnames)

    return decorate


SAME = "crossover_jax.same_on_all_workers"
BEGIN_EQUAL = "crossover_jax.begin_equal"


@mark(SAME)
def _same_on_all_workers(step: jax.Array) -> jax.Array:
    """Return the step number unchanged, leaving a marker in the jaxpr that it must be equal on all workers."""
    return step


def same_on_all_workers(step: Any) -> Any:
    """Mark the step number in the jaxpr, so that `per_worker` raises an error if it differs between workers.

    Workers that disagree about the round would overwrite one another's segments, or wait for each other forever.
    Raises `ValueError` if the types already say that the step differs.
    """
    if differs := _varying_axes(step):
        raise ValueError(describe_varying_step(differs))
    return _same_on_all_workers(step)


def must_begin_equal(tree: Any) -> None:
    """Mark values in a traced step, so that `per_worker` refuses them if they differ between workers at the start.

    The marker exists only in the jaxpr, and adds nothing to the compiled program.
    """
    _begin_equal([leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, jax.core.Tracer)])


@mark(BEGIN_EQUAL)
def _begin_equal(leaves: list[jax.Array]) -> None:
    """Leave a marker in the jaxpr that these leaves must start equal on all workers."""
    del leaves


def describe_varying_step(axes: frozenset[str]) -> str:
    """Return the error message for a step number that differs between workers."""
    return (
        f"`step` must be the same on all workers, but it varies over axis {', '.join(sorted(axes))!r}: pass one "
        "replicated step (`per_worker(..., replicated=...)`), not a counter of the worker's own state."
    )
