"""Keeps the messages of CPU hosts in one order. Gloo matches them by their order alone.

XLA:CPU starts collectives in the same order on all hosts, but takes a conditional for started before it has come to the
collective inside. So those of independent conditionals can meet the wrong partner: a process aborts if their sizes
differ, and else gets other values without any error.
"""

import contextlib
import contextvars
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax._base.axes import are_devices_shared, holding
from crossover_jax._base.leaves import PyTree, travels

_IS_IN_CONDITIONAL = contextvars.ContextVar("is_in_conditional", default=False)


def are_in_use() -> bool:
    """Whether processes on CPUs send the messages, over Gloo."""
    return jax.process_count() > 1 and jax.default_backend() == "cpu"


def tracing_conditional() -> contextlib.AbstractContextManager[None]:
    return holding(_IS_IN_CONDITIONAL, True)


def may_swap_by_sum() -> bool:
    """Not in a conditional, where that all-reduce could meet another one of the step, such as the mean of its loss."""
    return are_in_use() and not _IS_IN_CONDITIONAL.get() and not are_devices_shared()


class InTurn:
    """`in_turn(function, tree, *args)` calls the function; on CPU hosts it then runs when all earlier ones have ended.

    An optimization barrier is gone before the program runs. So the tree is made to depend on the earlier results, by a
    condition that always holds. Without conditionals, and on other devices, nothing is added to the program.
    """

    def __init__(self, has_conditionals: bool = True):
        self._is_needed = has_conditionals and are_in_use()
        self._has_ended: jax.Array | None = None

    def __call__(self, function: Callable[..., PyTree], tree: PyTree, *args: Any) -> PyTree:
        if not self._is_needed:
            return function(tree, *args)
        result = function(jax.tree.map(self._delayed, tree), *args)
        for leaf in filter(_is_sent, jax.tree.leaves(result)):
            is_there = jnp.all((leaf == leaf) | jnp.isnan(leaf))
            self._has_ended = is_there if self._has_ended is None else self._has_ended & is_there
        return result

    def _delayed(self, leaf: Any) -> Any:
        if self._has_ended is None or not _is_sent(leaf):
            return leaf
        return jnp.where(self._has_ended, leaf, jnp.zeros_like(leaf))


def _is_sent(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and travels(leaf)
