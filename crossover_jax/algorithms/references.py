"""Exchanges weight deltas from a shared reference, since they lose less to quantization than whole weights do.

The reference is a copy of the parameters that is equal on all workers, usually the initial weights.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from crossover_jax._base.leaves import PyTree, travels
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.mixing import Mix


def check_reference_dtype(dtype: DTypeLike | None, *, relative: bool = True) -> None:
    """Raise `ValueError` if `reference_dtype` is given without `relative`, or is not a floating-point dtype."""
    if dtype is None:
        return
    if not relative:
        raise ValueError(f"`reference_dtype` must be None without a reference, got {dtype!r}: pass `relative=True`.")
    try:
        is_float = jnp.issubdtype(jnp.dtype(dtype), jnp.floating)
    except TypeError:
        is_float = False
    if not is_float:
        raise ValueError(f"`reference_dtype` must be None or a floating-point dtype, as 'bfloat16', got {dtype!r}.")


def make_reference(params: PyTree, dtype: DTypeLike | None) -> PyTree:
    """Copy the parameters as the reference for weight deltas, in `dtype` wherever that is narrower than their own."""

    def copy(x: Any) -> Any:
        if not travels(x):
            return x
        # The reference needs its own buffer: a loop that donates parameters and state would donate a shared one twice.
        x = jnp.copy(x)
        if dtype is None or not jnp.issubdtype(x.dtype, jnp.floating) or jnp.dtype(dtype).itemsize >= x.dtype.itemsize:
            return x
        return _saturating_cast(x, dtype)

    return jax.tree.map(copy, params)


def cast_like_reference(values: PyTree, reference: PyTree) -> PyTree:
    """Cast the values to the dtypes of the reference that they replace."""
    return jax.tree.map(lambda x, r: _saturating_cast(x, r.dtype) if travels(x) else x, values, reference)


def _saturating_cast(x: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Cast to `dtype` without overflow, because a delta from an infinite reference could not be mixed."""
    if x.dtype == dtype:
        return x
    largest = jnp.asarray(jnp.finfo(dtype).max, x.dtype)
    return jnp.where(jnp.isfinite(x), jnp.clip(x, -largest, largest), x).astype(dtype)


def mix_weight_deltas(mix: Mix, params: PyTree, reference: PyTree, step: Step) -> tuple[PyTree, PyTree]:
    """Mix the parameters' deltas from the reference with peers, and return the new parameters and reference.

    The parameters x become x + (W d − d), with the deltas d = x − reference and the mixing matrix W. If `mix` gives all
    workers the mean delta (`with_mean`), that mean is added to the reference. The reference may be None for leaves that
    `mix` does not send.
    """

    def subtract_reference(x: Any, r: Any) -> Any:
        if r is None or not travels(x):
            return x
        return difference(x, r)

    def add_mixed_delta(x: Any, r: Any, before: Any, after: Any) -> Any:
        if r is None or not travels(x):
            return x
        return _add_change(x, before, after).astype(x.dtype)

    def move_reference(x: Any, r: Any, mean: Any) -> Any:
        if r is None or not travels(x):
            return r
        moved = _add_change(r, 0, mean)
        if r.dtype == x.dtype:
            return moved.astype(r.dtype)
        return _saturating_cast(moved, r.dtype)

    deltas = jax.tree.map(subtract_reference, params, reference)
    if mix.with_mean is None:
        return jax.tree.map(add_mixed_delta, params, reference, deltas, mix(deltas, step)), reference
    mixed, mean = mix.with_mean(deltas, step)
    new_reference = jax.tree.map(move_reference, params, reference, mean)
    return jax.tree.map(add_mixed_delta, params, reference, deltas, mixed), new_reference


def _add_change(x: jax.Array, before: Any, after: jax.Array) -> jax.Array:
    """Return x + (after − before). Unlike reference + after, that keeps every bit of values that are not sent."""
    return x.astype(after.dtype) + (after - before)
