"""Lets an algorithm around `optax.MultiSteps` exchange only in the calls in which that updates the weights."""

from typing import Any

import jax
import optax

from crossover_jax._base import marks
from crossover_jax._base.leaves import PyTree, contains_node, is_masked

COUNTERS = ("mini_step", "gradient_step")


def find_accumulator(state: PyTree) -> Any:
    """Return the state of a `MultiSteps` that trains all leaves, and whose steps ignore the gradients, or None."""
    found = list(filter(_is_accumulator, jax.tree.leaves(state, is_leaf=_is_accumulator)))
    if len(found) != 1 or contains_node(found[0].acc_grads, is_masked) or jax.tree.leaves(found[0].skip_state):
        return None
    return found[0]


def agree_on_counters(state: PyTree) -> PyTree:
    """Give all workers the same counters, or one would wait for a message that the others do not send."""
    accumulator = find_accumulator(state)
    return _with_counters(state, [marks.max_over_workers(getattr(accumulator, name)) for name in COUNTERS])


def mark_counters(new: PyTree, old: PyTree) -> PyTree:
    """Mark the counters as successors of the old ones, so that `per_worker` need not compare them in the step."""
    counters = ([getattr(find_accumulator(state), name) for name in COUNTERS] for state in (new, old))
    return _with_counters(new, marks.mark_successors(*counters))


def _with_counters(state: PyTree, counters: list[jax.Array]) -> PyTree:
    fields = dict(zip(COUNTERS, counters, strict=True))
    return jax.tree.map(lambda x: x._replace(**fields) if _is_accumulator(x) else x, state, is_leaf=_is_accumulator)


def _is_accumulator(node: Any) -> bool:
    return isinstance(node, optax.MultiStepsState)
