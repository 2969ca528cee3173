"""Keeps the messages of CPU hosts in one order, by which alone Gloo matches them, and lets them overlap with compute.

XLA:CPU starts collectives in the same order on all hosts, but it counts a conditional as started before the collective
inside has started. So hosts can mismatch the collectives of two independent conditionals. If their sizes differ, a
process aborts. Otherwise it silently receives the wrong values.

Pure gossip gives the same bits in one CPU process as in two. AllReduce and exact means do not, because Gloo sums in
another order. Workers on a mesh differ in the last digits from simulated ones.
"""

import contextlib
import contextvars
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax._base.axes import are_devices_shared, set_temporarily
from crossover_jax._base.leaves import PyTree, travels

_IS_IN_CONDITIONAL = contextvars.ContextVar("is_in_conditional", default=False)


def are_in_use() -> bool:
    """Whether the run has several CPU processes, which communicate over Gloo."""
    return jax.process_count() > 1 and jax.default_backend() == "cpu"


def tracing_conditional() -> contextlib.AbstractContextManager[None]:
    """Return a context that marks the code traced in it as a branch of a conditional."""
    return set_temporarily(_IS_IN_CONDITIONAL, True)


def may_swap_by_sum() -> bool:
    """Whether CPU hosts may implement a swap of messages as an all-reduce here.

    They may not in a conditional, where it could meet another all-reduce of the step, such as the mean of its loss.
    """
    return are_in_use() and not _IS_IN_CONDITIONAL.get() and not are_devices_shared()


@jax.custom_jvp
def hold_buffers(token: jax.Array, received: jax.Array, sent: jax.Array) -> jax.Array:
    """Return `received`, and keep its buffer and that of `sent` allocated until `token`, which is true, is computed.

    Otherwise XLA:CPU gives them to the gradient's temporaries, which must then wait for the message. The loop never
    runs. A `select` would not do, because XLA fuses it with the packing of `sent`, and so frees that buffer.
    """

    def read_sent(carry: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        return ~carry[0], jnp.resize(sent, received.shape)

    return jax.lax.while_loop(lambda carry: ~carry[0], read_sent, (token, received))[1]


hold_buffers.defjvp(lambda primals, tangents: (hold_buffers(*primals), tangents[1]))


class InTurn:
    """Makes exchanges run one after the other on CPU hosts: call each as `in_turn(function, tree, *args)`.

    An optimization barrier would not help, because XLA removes it before the program runs. So the tree is made to
    depend on the earlier results, by a condition that always holds. Without conditionals, and on other devices, nothing
    is added to the program.
    """

    def __init__(self, has_conditionals: bool = True):
        self._is_needed = has_conditionals and are_in_use()
        self._has_ended: jax.Array | None = None

    def __call__(self, function: Callable[..., PyTree], tree: PyTree, *args: Any) -> PyTree:
        """Call `function(tree, *args)`, with a data dependency on the results of all earlier calls."""
        if not self._is_needed:
            return function(tree, *args)
        result = function(jax.tree.map(self._delay, tree), *args)
        for leaf in filter(_is_sent, jax.tree.leaves(result)):
            is_ready = jnp.all((leaf == leaf) | jnp.isnan(leaf))  # always true, but it depends on the leaf
            self._has_ended = is_ready if self._has_ended is None else self._has_ended & is_ready
        return result

    def _delay(self, leaf: Any) -> Any:
        """Return `leaf` with a data dependency on the results of all earlier calls."""
        if self._has_ended is None or not _is_sent(leaf):
            return leaf
        return jnp.where(self._has_ended, leaf, jnp.zeros_like(leaf))


def _is_sent(leaf: Any) -> bool:
    """Whether an exchange sends this leaf, as it does floating-point arrays."""
    return isinstance(leaf, jax.Array) and travels(leaf)
