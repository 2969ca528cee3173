"""Rewrites collectives for several workers per device, as collectives between devices and within each device.

The step is traced with one axis for all workers, as everywhere. It then runs under a `shard_map` over `DEVICE_AXIS` and
a `vmap` over `LOCAL_AXIS`, so each of its collectives is replaced by the same one on these two.
"""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.custom_batching import custom_vmap

from crossover_jax._base.axes import DEVICE_AXIS, LOCAL_AXIS
from crossover_jax._jaxpr.evaluation import as_function, bind
from crossover_jax._jaxpr.reading import (
    Equation,
    Program,
    contains,
    equations,
    expand_high_level,
    is_high_level,
    named_axes,
    source_line,
)
from crossover_jax._jaxpr.rewriting import replace
from crossover_jax.backends.cpu_forms import add_rows
from crossover_jax.topology.routes import plan_routes

LARGE_SUM = 4096  # from this many elements on, CPUs sum a device's workers faster by a loop than by a reduction


def worker_index() -> jax.Array:
    """Return this worker's index among the workers of all devices."""
    return lax.axis_index(DEVICE_AXIS) * lax.axis_size(LOCAL_AXIS) + lax.axis_index(LOCAL_AXIS)


def rewrite_collectives(step: Program, axis: str) -> Program:
    """Replace a jaxpr's collectives over `axis` by collectives between devices and between a device's workers.

    Raises `ValueError` for a collective that cannot be replaced.
    """

    def uses_axis(equation: Equation) -> bool:
        return axis in named_axes(equation)

    def is_replaced(equation: Equation) -> bool:
        if is_high_level(equation):
            return contains(equation, uses_axis)
        return (
            uses_axis(equation) and equation.primitive.name in _RULES and not equation.params.get("axis_index_groups")
        )

    def replacement(equation: Equation, *operands: jax.Array) -> list[jax.Array]:
        if is_high_level(equation):
            return as_function(rewrite_collectives(expand_high_level(equation, {axis: num_workers}), axis))(*operands)
        return [_RULES[equation.primitive.name](equation, axis, *operands)]

    num_workers = lax.axis_size((DEVICE_AXIS, LOCAL_AXIS))
    step = replace(step, is_replaced, replacement)
    for equation in filter(uses_axis, equations(step)):
        raise ValueError(
            f"`{equation.primitive.name}` over axis {axis!r} at {source_line(equation)} must be one of "
            f"{', '.join(_RULES)} where workers share devices, without `axis_index_groups` and outside of kernels: "
            "give each worker a device of its own, by `make_mesh`."
        )
    return step


def _reduce(equation: Equation, axis: str, x: jax.Array) -> jax.Array:
    """Run a `psum`, `pmax` or `pmin` first over each device's workers, and then over the devices."""
    others = tuple(name for name in equation.params["axes"] if name != axis)
    if equation.primitive.name == "psum" and not others and x.size >= LARGE_SUM:
        x = add_rows(lax.all_gather(x, LOCAL_AXIS))
    else:
        (x,) = bind(equation, x, axes=(*others, LOCAL_AXIS))
    return bind(equation, x, axes=(DEVICE_AXIS,))[0]


def _all_gather(equation: Equation, axis: str, x: jax.Array) -> jax.Array:
    """All-gather first over each device's workers, and then over the devices."""
    rows = lax.all_gather(lax.all_gather(x, LOCAL_AXIS), DEVICE_AXIS, tiled=True)
    return jnp.moveaxis(rows, 0, equation.params["all_gather_dimension"]).reshape(equation.outvars[0].aval.shape)


def _all_to_all(equation: Equation, axis: str, x: jax.Array) -> jax.Array:
    """Run an all-to-all first between the devices, and then between each device's workers.

    JAX traces it as tiled: the parts of `split_axis` arrive along `concat_axis`.
    """
    parts = lax.all_to_all(_split_by_receiver(x, equation.params["split_axis"]), DEVICE_AXIS, 0, 0)
    parts = lax.all_to_all(parts, LOCAL_AXIS, 1, 1)
    parts = parts.reshape(-1, *parts.shape[2:])
    return jnp.moveaxis(parts, 0, equation.params["concat_axis"]).reshape(equation.outvars[0].aval.shape)


def _reduce_scatter(equation: Equation, axis: str, x: jax.Array) -> jax.Array:
    """Sum over each device's workers, reduce-scatter over the devices, and return this worker's part."""
    parts = lax.psum(_split_by_receiver(x, equation.params["scatter_dimension"]), LOCAL_AXIS)
    return lax.psum_scatter(parts, DEVICE_AXIS)[lax.axis_index(LOCAL_AXIS)].reshape(equation.outvars[0].aval.shape)


def _split_by_receiver(x: jax.Array, dimension: int) -> jax.Array:
    """Split `x` along a dimension into one part per worker: `[devices, workers per device, ...]`."""
    sizes = (lax.axis_size(DEVICE_AXIS), lax.axis_size(LOCAL_AXIS))
    parts = x.reshape(*x.shape[:dimension], *sizes, x.shape[dimension] // np.prod(sizes), *x.shape[dimension + 1 :])
    return jnp.moveaxis(parts, (dimension, dimension + 1), (0, 1))


def _permute(equation: Equation, axis: str, x: jax.Array) -> jax.Array:
    """Run a `ppermute` between workers of which each device holds several."""
    num_workers = lax.axis_size((DEVICE_AXIS, LOCAL_AXIS))
    source_of = {receiver: sender for sender, receiver in equation.params["perm"]}
    # In a partial permutation, workers that send nothing are paired with workers that receive nothing. Those messages
    # are zeroed below.
    silent = iter(sorted(set(range(num_workers)) - set(source_of.values())))
    sources = [source_of[i] if i in source_of else next(silent) for i in range(num_workers)]
    received = _apply_to_local_workers(partial(_permute_rows, sources), x)
    if len(source_of) == num_workers:
        return received
    has_source = jnp.asarray(np.isin(np.arange(num_workers), list(source_of)))[worker_index()]
    return jnp.where(has_source, received, jnp.zeros_like(x))


def _permute_rows(sources: list[int], rows: jax.Array) -> jax.Array:
    """Permute messages `[workers per device, ...]` between all workers, by `ppermute`s between their devices."""
    all_routes = plan_routes(sources, lax.axis_size(DEVICE_AXIS))
    arrivals = []
    for route in all_routes:
        messages = _take_rows(rows, route.senders)
        pairs = [(source, device) for device, source in enumerate(route.receive_from.tolist())]
        if not route.is_local:  # as a vector, because a TPU would pad one row of bytes to four
            messages = lax.ppermute(messages.reshape(-1), DEVICE_AXIS, pairs).reshape(messages.shape)
        arrivals.append(messages)
    receivers = np.concatenate([route.receivers for route in all_routes], axis=1)
    return _take_rows(jnp.concatenate(arrivals), np.argsort(receivers, axis=1))


def _take_rows(rows: jax.Array, table: np.ndarray) -> jax.Array:
    """Select the rows that `table` lists for this device.

    If all devices take the same consecutive rows, as for a cyclic shift of the workers, a static slice is used.
    """
    start, width = int(table[0, 0]), table.shape[1]
    if (table == start + np.arange(width)).all():
        return rows[start : start + width]
    return jnp.take(rows, jnp.asarray(table, jnp.int32)[lax.axis_index(DEVICE_AXIS)], axis=0, mode="clip")


def _apply_to_local_workers(function: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Apply `function` to the stacked `x` of all workers on this device, and return this worker's row."""

    @custom_vmap
    def own_row(_: jax.Array, x: jax.Array) -> jax.Array:
        return x  # only its shape is used

    @own_row.def_vmap
    def all_rows(size: int, is_batched: list[bool], _: jax.Array, x: jax.Array) -> tuple[jax.Array, bool]:
        return function(x if is_batched[1] else jnp.broadcast_to(x, (size, *x.shape))), True

    return own_row(lax.axis_index(LOCAL_AXIS), x)  # the index makes `vmap` apply the rule to a shared `x` too


_RULES: dict[str, Callable[..., jax.Array]] = {
    **dict.fromkeys(("psum", "pmax", "pmin"), _reduce),
    "all_gather": _all_gather,
    "all_to_all": _all_to_all,
    "reduce_scatter": _reduce_scatter,
    "ppermute": _permute,
    "axis_index": lambda equation, axis: worker_index(),
}
