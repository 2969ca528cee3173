"""Exchanges weight deltas from a shared reference, since they lose less to quantization than whole weights do.

The reference is a copy of the parameters that is equal on all workers. It begins as the initial weights.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.backends.gpus import add_barrier, own_zero
from crossover_jax.backends.stacks import Stacks
from crossover_jax.exchange.changes import zero_nonfinite
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.mixing import Mix
from crossover_jax.exchange.wire import MAX_INTEGER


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

    def find_change(x: Any, r: Any, before: Any, after: Any) -> Any:
        return None if r is None or not travels(x) else difference(after, before)

    def add_change(x: Any, change: Any) -> Any:
        # Unlike reference + after, this keeps every bit of values that are not sent.
        return x if change is None else (x.astype(change.dtype) + change).astype(x.dtype)

    def move_reference(x: Any, r: Any, mean: Any) -> Any:
        if r is None or not travels(x):
            return r
        moved = r.astype(mean.dtype) + mean
        if r.dtype == x.dtype:
            return moved.astype(r.dtype)
        return _saturating_cast(moved, r.dtype)

    deltas = jax.tree.map(subtract_reference, params, reference)
    mixed, mean = (mix(deltas, step), None) if mix.with_mean is None else mix.with_mean(deltas, step)
    changes = keep_zeros(mix, jax.tree.map(find_change, params, reference, deltas, mixed), params, reference)
    reference = reference if mean is None else jax.tree.map(move_reference, params, reference, mean)
    return jax.tree.map(add_change, params, changes), reference


def keep_zeros(mix: Mix, changes: PyTree, params: PyTree, reference: PyTree) -> PyTree:
    """Drop the rounding errors that mixing deltas would add to weights which were pruned after their reference was set.

    All workers send the same delta for such a weight, but each rounds it with its own scale. A larger change means that
    a peer's weight is not zero, and is kept.
    """
    levels = [MAX_INTEGER[wire] for wire in mix.wires if wire in MAX_INTEGER]
    if not levels or mix.with_mean is not None:
        return changes
    treedef = jax.tree.structure(params)
    changes, weights, references = map(treedef.flatten_up_to, (changes, params, reference))
    is_rounded = [r is not None and travels(r) and r.size and not jnp.iscomplexobj(r) for r in references]
    stacks = Stacks([x if each else None for x, each in zip(weights, is_rounded, strict=True)], references)
    # Fused with the packing, the search for the largest delta would keep arrays of the leaf's size in memory.
    pairs = [
        add_barrier((jnp.asarray(x), r)) if each else None
        for x, r, each in zip(weights, references, is_rounded, strict=True)
    ]
    share = 4 / min(levels)  # leaves room for peers whose scales are several times larger
    bounds = stacks.unstack(stacks.map(lambda pair: share * _largest_delta(*pair), stacks.stack(pairs)), pairs)
    return treedef.unflatten(
        _drop_rounding(change, *pair, bound) if pair else change
        for change, pair, bound in zip(changes, pairs, bounds, strict=True)
    )


def _largest_delta(x: jax.Array, reference: jax.Array) -> jax.Array:
    """Return the largest finite magnitude. It is compared as an integer, so that GPUs all-reduce no floats' maximum."""
    sizes = jnp.abs(zero_nonfinite(x.astype(widened(x.dtype)) - reference.astype(widened(x.dtype))))
    return sizes.view(f"int{8 * sizes.dtype.itemsize}").max().view(sizes.dtype)


@partial(jax.jit, inline=True)  # traced once for each shape
def _drop_rounding(change: jax.Array, x: jax.Array, reference: jax.Array, rounding: jax.Array) -> jax.Array:
    is_mixing = jnp.abs(change) > rounding
    return jnp.where((x != own_zero(x)) | (reference == own_zero(reference)) | is_mixing, change, own_zero(change))
