"""Finds the step counters that an optimizer's schedules read, and sets them to the step of the whole run."""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax._base.leaves import PyTree, flatten, travels

# The states of optax whose `count` only a schedule reads. Not all versions export them.
SCHEDULE_STATES = ("ScaleByScheduleState", "WrappedScheduleState", "InjectHyperparamsState", "WeightDecaySchedule")
# These wrappers update their inner optimizer only in some steps, so its counters must not follow the run's step.
CONDITIONAL_STATES = optax.ConditionallyMaskState, optax.ConditionallyTransformState


def known_counters(opt_state: PyTree) -> list[str]:
    """Return the names of the leaves that optax's types show to be the counters of schedules.

    >>> known_counters(optax.adamw(optax.linear_schedule(1.0, 0.0, 100)).init(jnp.ones(2)))
    ['2/count']
    """
    names, leaves, tree = flatten(opt_state)

    def positions_in(node: Any) -> list[int]:
        positions = []
        for state in filter(_is_optax_state, jax.tree.leaves(node, is_leaf=_is_optax_state)):
            if type(state).__name__ in SCHEDULE_STATES:
                positions += jax.tree.leaves(state.count)
            if not isinstance(state, CONDITIONAL_STATES):
                positions += positions_in(tuple(state))
        return positions

    return [names[i] for i in positions_in(tree.unflatten(range(len(leaves))))]


def unknown_counters(opt_state: PyTree) -> list[str]:
    """Return the paths of the integers outside of optax's core states, which a schedule may or may not read.

    A trainer may have replaced optax's state classes by plain containers, and an `optax.contrib` optimizer may use one
    counter both for its schedule and for other purposes.

    >>> unknown_counters((optax.adam(0.1).init(jnp.ones(2)), optax.contrib.prodigy().init(jnp.ones(2))))
    ['1/count']
    """

    def is_known(node: Any) -> bool:
        return _is_optax_state(node) and not type(node).__module__.startswith("optax.contrib")

    return _integer_scalar_paths(
        jax.tree.map(lambda node: None if is_known(node) else node, opt_state, is_leaf=is_known)
    )


def check_counters(opt_state: PyTree, counters: Collection[str]) -> None:
    """Raise `ValueError` unless all `counters` are paths of integer scalars in the optimizer state."""
    if isinstance(counters, str) or set(counters) - set(_integer_scalar_paths(opt_state)):
        raise ValueError(
            f"`schedules` must list integers of `opt_state`, got {counters!r}: choose among "
            f"{_integer_scalar_paths(opt_state)}."
        )


def at_step(opt_state: PyTree, step: int, counters: Collection[str]) -> PyTree:
    """Return the optimizer state with these counters set to `step`."""
    names, leaves, tree = flatten(opt_state)
    for i, (name, leaf) in enumerate(zip(names, leaves, strict=True)):
        if name in counters:  # `full_like` drops the sharding of a weak type
            leaves[i] = (
                jnp.full_like(leaf, step) if isinstance(leaf, jax.Array) and not leaf.weak_type else leaf * 0 + step
            )
    return tree.unflatten(leaves)


def check_is_updated(opt_state: PyTree) -> None:
    """Raise `ValueError` if `optax.MultiSteps` is between updates: counting micro-batches would rush the schedules."""
    for node in jax.tree.leaves(opt_state, is_leaf=lambda node: isinstance(node, optax.MultiStepsState)):
        if isinstance(node, optax.MultiStepsState) and np.any(node.mini_step):
            raise ValueError(
                f"`after_step` must count updates, got micro-batch {node.mini_step} of `optax.MultiSteps`: pass "
                "`steps=0` for such a call, or use the trainer's own gradient accumulation."
            )


def _integer_scalar_paths(tree: PyTree) -> list[str]:
    names, leaves, _ = flatten(tree)
    return [name for name, leaf in zip(names, leaves, strict=True) if not np.ndim(leaf) and not travels(leaf)]


def _is_optax_state(node: Any) -> bool:
    return isinstance(node, tuple) and type(node).__module__.startswith("optax.")
