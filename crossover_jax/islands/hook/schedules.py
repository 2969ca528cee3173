"""The counters in an optimizer's state that its schedules read."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax._base.leaves import PyTree, flatten, holds, travels

MOMENTS = ("mu", "nu")


def at_step(opt_state: PyTree, step: int) -> PyTree:
    """The state with its schedules at `step`. Counters are found by optax's field `count`: trainers drop its types.

    A count beside Adam's moments corrects their bias, so it keeps telling how many gradients they hold. Only an
    optimizer that is not optax's and has no other count may read its schedule there.

    >>> adam, _, schedule = at_step(optax.adamw(optax.linear_schedule(1.0, 0.0, 100)).init(jnp.ones(2)), 70)
    >>> int(adam.count), int(schedule.count)
    (0, 70)
    """
    names, leaves, tree = flatten(opt_state)
    counts = [i for i, name in enumerate(names) if name.rpartition("/")[2] == "count" and _is_counter(leaves[i])]
    schedules = [i for i in counts if not _has_moments(names[i].removesuffix("count"), names)]
    if not schedules and not holds(opt_state, lambda node: isinstance(node, optax.ScaleByAdamState)):
        schedules = counts
    for i in schedules:
        leaves[i] = jnp.full_like(leaves[i], step) if isinstance(leaves[i], jax.Array) else leaves[i] * 0 + step
    return tree.unflatten(leaves)


def check_is_updated(opt_state: PyTree) -> None:
    """Raise `ValueError` in the midst of an accumulation: schedules count updates, and would run too fast."""
    for node in jax.tree.leaves(opt_state, is_leaf=lambda node: isinstance(node, optax.MultiStepsState)):
        if isinstance(node, optax.MultiStepsState) and np.any(node.mini_step):
            raise ValueError(
                f"`after_step` must count updates, got micro-batch {node.mini_step} of `optax.MultiSteps`: pass "
                "`steps=0` for such a call, or use the trainer's own gradient accumulation."
            )


def _is_counter(leaf: Any) -> bool:
    return not np.ndim(leaf) and not travels(leaf)


def _has_moments(parent: str, names: list[str]) -> bool:
    return any(name.removeprefix(parent).partition("/")[0] in MOMENTS for name in names if name.startswith(parent))
