"""Computes leaf by leaf, so that compile time grows with the number of shapes, and memory with the largest leaf."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

MAX_OPERANDS = 32  # the most operands of one concatenation: XLA:CPU takes seconds to compile one of a thousand


def map_and_stack(function: Callable[..., jax.Array], *leaves: Sequence[Any]) -> jax.Array:
    """Apply a jitted `function` with small results to each leaf, and stack the results. It also works under `jit`.

    >>> map_and_stack(jnp.sum, [jnp.ones(2), jnp.ones(3)]).tolist()
    [2.0, 3.0]
    """
    results = [wait_on_cpu(function(*arguments)) for arguments in zip(*leaves, strict=True)]
    starts = range(0, len(results), MAX_OPERANDS)
    blocks = [wait_on_cpu(_stack_without_fusion(results[start : start + MAX_OPERANDS])) for start in starts]
    return wait_on_cpu(jnp.concatenate(blocks))


def map_large_tree(function: Callable[[Any], Any], tree: Any, is_leaf: Callable[[Any], bool] | None = None) -> Any:
    """Apply a jitted function of trees: to one leaf at a time if arrays lie on several devices, or else to the whole.

    One program for all leaves may hold the buffers of all their collectives at once.
    """
    arrays = [x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array)]
    if any(isinstance(x, jax.core.Tracer) for x in arrays) or all(len(x.sharding.device_set) == 1 for x in arrays):
        return function(tree)
    return jax.tree.map(lambda node: jax.tree.map(wait_on_cpu, function(node)), tree, is_leaf=is_leaf)


@jax.jit
def _stack_without_fusion(results: list[jax.Array]) -> jax.Array:
    """Stack arrays between optimization barriers, so that XLA does not fuse their computations."""
    # Under `jit`, XLA would otherwise fuse all leaves into one kernel, instead of sharing a kernel per shape.
    return lax.optimization_barrier(jnp.stack(lax.optimization_barrier(results)))


def wait_on_cpu(result: jax.Array) -> jax.Array:
    """Wait for an array that lies on several CPU devices, so that the next program starts only after it.

    CPU devices run independent programs at once, and then their collectives can meet the wrong partner.
    """
    if not isinstance(result, jax.core.Tracer):
        devices = result.sharding.device_set
        if len(devices) > 1 and next(iter(devices)).platform == "cpu":
            result.block_until_ready()
    return result
