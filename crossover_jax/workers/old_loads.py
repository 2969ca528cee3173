"""Detects that a loop has replaced the parameters between two steps, and updates the outer parameters to match.

This is legacy support for loops that assign new weights without calling `load_weights`. θ or `fast` are a worker's
parameters, and φ or `slow` the outer ones.

The detection compares the identity of arrays, and so misses loads into copied states. It stays for loops of version
0.8, and is not to be extended. Steps without outer steps never reach it.
"""

import functools
import weakref
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leafwise import map_and_stack, wait_on_cpu
from crossover_jax._base.leaves import to_auto_axes
from crossover_jax._jaxpr.loads import can_load_weights
from crossover_jax._jaxpr.reading import Program
from crossover_jax._jaxpr.shared_state import SyncPlan, WeightPair
from crossover_jax._jaxpr.tracing import is_tracing
from crossover_jax.backends.placement import jit_with_sharding_like, without_set_mesh
from crossover_jax.workers.consensus import workers_that_differ

HOW_TO_LOAD = (
    "the outer optimizer can take a load for a worker's change, and multiply it. Load weights by "
    "`params, opt_state = crossover_jax.load_weights(params, opt_state, weights)`, and clamp or mask them "
    "inside the step."
)
LOAD_THRESHOLD = 0.1  # a distance from θ to φ above this share of φ's norm suggests a load


class _Returned(NamedTuple):
    """A parameter leaf that a step returned. It is kept as long as the matching outer parameter lives."""

    slow: weakref.ref
    fast: jax.Array
    was_replaced: bool  # whether θ had been replaced before that step


_RETURNED: dict[int, _Returned] = {}  # by the identity of φ


def warn_of_loads_inside(step: Program, axes: tuple[str, ...]) -> None:
    """Warn if a traced step can replace its parameters without also replacing the outer parameters."""
    if can_load_weights(step, axes):
        warn_caller(f"`step` can replace the parameters by others. After the first step, {HOW_TO_LOAD}")


def record_returned_weights(plan: SyncPlan, results: list[jax.Array], replaced: set[WeightPair]) -> None:
    """Record the parameters that a step returned, so that the next call can tell whether they were replaced."""
    for weights in plan.weights:
        if weights.fast_result is not None and weights.slow_result is not None:
            fast, slow = results[weights.fast_result], results[weights.slow_result]
            if fast is not slow:  # otherwise the record's strong reference would keep φ alive forever
                reference = weakref.ref(slow, functools.partial(_RETURNED.pop, id(slow)))
                _RETURNED[id(slow)] = _Returned(reference, fast, weights in replaced)


def copy_loaded_weights(plan: SyncPlan, leaves: list[Any], *, is_checked: bool) -> tuple[set[WeightPair], str | None]:
    """Copy weights that were loaded or edited between steps into the outer parameters among `leaves`.

    Returns the pairs whose parameters were replaced, and the text of a warning or None.

    Without the copy, an edit would count as part of the pseudo-gradient, and so be quantized and enter the outer
    momentum. An edit that recurs before every step, such as a projection, is part of training and is not copied.
    """
    records = [_RETURNED.get(id(leaves[weights.slow])) for weights in plan.weights]
    returned = {id(record.fast) for record in records if record is not None}
    shared = {x.argument for x in plan.shared}
    is_first_step = functools.cache(lambda step: _is_step_zero(leaves[step]))
    replaced, unexplained, successions = set(), [], []
    for weights, record in zip(plan.weights, records, strict=True):
        fast, slow = leaves[weights.fast], leaves[weights.slow]
        if record is None:  # no step returned this φ: the state is new, copied or restored
            before, is_due = slow, weights.step is not None and is_first_step(weights.step)
            if weights.step is not None and is_due is False and not is_tracing():
                unexplained.append((fast, slow))
        elif id(fast) not in returned:  # a step returned this φ, but θ has been replaced since
            successions.append((record.fast, fast))
            if record.fast.is_deleted():
                continue
            before, is_due = record.fast, not record.was_replaced
            replaced.add(weights)
        else:
            continue
        if is_due is not False:
            # Requiring that all workers were edited takes a collective, so it is skipped under the caller's `jit`.
            needs_all = (plan.may_diverge or weights.slow in shared) and not is_tracing()
            apply_edits = jit_with_sharding_like(slow, _apply_edits, static=(4,))
            with jax.transfer_guard_host_to_device("allow"):  # `is_due` may be a Python bool
                leaves[weights.slow] = wait_on_cpu(apply_edits(slow, before, fast, is_due, needs_all))
    if not is_checked or is_tracing() or not (successions or unexplained):
        return replaced, None
    with without_set_mesh():
        return replaced, _describe_load(successions, unexplained)


def _describe_load(successions: list[tuple[jax.Array, Any]], unexplained: list[tuple[Any, Any]]) -> str | None:
    """Return a warning if the parameters seem to have been replaced without `load_weights`, or else None.

    `successions` holds pairs (θ that the last step returned, θ now). `unexplained` holds pairs (θ, φ) of a state that
    no step returned.
    """
    if any(before.is_deleted() for before, _ in successions):
        return f"the parameters that the last step returned were freed or donated. If these are others, {HOW_TO_LOAD}"
    if not all(jax.device_get(_are_arrays_equal(*pair)) for pair in to_auto_axes(successions)):
        return f"the parameters were replaced between two steps: {HOW_TO_LOAD}"
    if _seem_loaded(unexplained):
        return (
            "all workers have the same parameters, other than those of the last outer step, in a state that no step "
            f"has returned. If they were loaded, {HOW_TO_LOAD}"
        )
    return None


@jax.jit
def _are_arrays_equal(before: jax.Array, fast: jax.Array) -> jax.Array:
    return jnp.array_equal(before, fast.astype(before.dtype), equal_nan=True)


def _seem_loaded(pairs: list[tuple[Any, Any]]) -> bool:
    """Guess whether weights were loaded: all workers have the same parameters, but other outer parameters.

    The pairs are θ and φ of a copied or restored state. Workers that train on identical data look the same, so the
    guess must lead to no more than a warning.
    """
    if not pairs or len(pairs[0][0]) == 1:
        return False
    fast, slow = to_auto_axes([*map(list, zip(*pairs, strict=True))])
    distances, norms = jax.device_get(map_and_stack(_squared_norms, fast, slow)).T
    are_equal = np.equal(workers_that_differ(fast), 0)
    # Single leaves may be equal because only their weight decay has moved them.
    return distances[are_equal].sum() > (0 if are_equal.all() else LOAD_THRESHOLD**2 * norms.sum())


@jax.jit
def _squared_norms(fast: jax.Array, slow: jax.Array) -> jax.Array:
    """Return the squared distance from the parameters to the outer parameters, and the latter's squared norm."""
    both = (jnp.abs(x).astype(jnp.float32) for x in (fast.astype(slow.dtype) - slow, slow))
    return jnp.stack([jnp.square(x).sum(where=jnp.isfinite(x)) for x in both])


def _is_step_zero(step: Any) -> Any:
    """Return whether the step number is 0 on all workers: a bool, or a tracer under the caller's `jit`."""
    is_zero = _all_zero(step) if isinstance(step, jax.Array) else not np.any(step)
    return is_zero if isinstance(is_zero, jax.core.Tracer) else bool(jax.device_get(is_zero))


@jax.jit
def _all_zero(step: jax.Array) -> jax.Array:
    return (step == 0).all()


def _apply_edits(slow: jax.Array, before: jax.Array, fast: jax.Array, is_due: jax.Array, needs_all: bool) -> jax.Array:
    """Copy the edited elements of a parameter leaf into the outer parameters.

    With `needs_all`, nothing is copied unless the leaf was edited on every worker. An edit on only some workers may be
    a fault, which the outer step must be able to reject.
    """
    is_edited = fast.astype(before.dtype) != before
    if needs_all:
        is_edited &= is_edited.any(tuple(range(1, slow.ndim)), keepdims=True).all(0, keepdims=True)
    return jnp.where(is_due & is_edited, fast.astype(slow.dtype), slow)
