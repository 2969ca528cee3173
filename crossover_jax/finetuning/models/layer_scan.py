"""Runs `lax.scan` over stacked layers that differ in a static setting, such as their sliding window.

That setting is a layer's "kind". If all kinds are equal, one plain scan suffices. Otherwise an outer scan runs over the
repetitions ("periods") of the pattern of kinds, and inner scans run over consecutive layers of equal kind.

Parameters keep their one leading axis of layers, whatever the periods are.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

PyTree = Any


def scan_layers(
    apply: Callable[[PyTree, PyTree, jax.Array, Any], PyTree],
    state: PyTree,
    layers: PyTree,
    kinds: Sequence[Any],
    policy: Callable[..., bool] | None,
) -> PyTree:
    """Run `state = apply(state, layer, number, kind)` for each layer, under `jax.checkpoint` with `policy`."""

    def checkpointed(body: Callable) -> Callable:
        # Inside a scan, the compiler does not merge repeated computations, so no barriers are needed.
        return jax.checkpoint(body, policy=policy, prevent_cse=False)

    period = find_period(kinds)
    if period == 1:

        def any_layer(state: PyTree, numbered: tuple) -> tuple[PyTree, None]:
            layer, number = numbered
            return apply(state, layer, number, kinds[0]), None

        return lax.scan(checkpointed(any_layer), state, (layers, jnp.arange(len(kinds))))[0]

    # The weights are read from `stacks`. Their gradients flow into `sinks`, which the scans carry: see `_take`.
    sinks, structure = jax.tree.flatten(layers)
    stacks = lax.stop_gradient(sinks)

    def equal_layers(carry: tuple, numbers: jax.Array, kind: Any) -> tuple:
        """Scan over the layers with these indices, which all have the same kind."""

        def run_layer(carry: tuple, number: jax.Array) -> tuple[tuple, None]:
            state, sinks = carry
            taken = [_take(stack, sink, number) for stack, sink in zip(stacks, sinks, strict=True)]
            layer = structure.unflatten([leaf for leaf, _ in taken])
            return (apply(state, layer, number, kind), [sink for _, sink in taken]), None

        return lax.scan(checkpointed(run_layer), carry, numbers)[0]

    def one_period(carry: tuple, first: jax.Array | int, length: int = period) -> tuple[tuple, None]:
        """Apply the first `length` layers of the period that starts at layer `first`."""
        for kind, offsets in itertools.groupby(range(length), key=lambda place: kinds[place]):
            carry = equal_layers(carry, first + jnp.array(list(offsets)), kind)
        return carry, None

    num_periods, rest = divmod(len(kinds), period)
    carry, _ = lax.scan(one_period, (state, sinks), period * jnp.arange(num_periods))
    (state, _), _ = one_period(carry, period * num_periods, rest)
    return state


def find_period(kinds: Sequence[Any]) -> int:
    """Return the fewest layers after which the kinds repeat. The last period may be cut short.

    >>> find_period("aaaa"), find_period("aabaaba"), find_period("aabb")
    (1, 3, 4)
    """
    return next(period for period in range(1, len(kinds) + 1) if kinds[period:] == kinds[:-period])


@jax.custom_vjp
def _take(stack: jax.Array, sink: jax.Array, number: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Select one layer's weights, `stack[number]`, with a backward pass that writes their gradient in place.

    `sink` has the shape of `stack` and is returned unchanged. Its value is never read, but its cotangent collects the
    gradients of all layers.

    Slicing the stack into periods would copy the model. Plain indexing would add a whole model's gradient per layer.
    """
    return stack[number], sink


def _take_forward(stack: jax.Array, sink: jax.Array, number: jax.Array) -> tuple[tuple, jax.Array]:
    """Index the stack of layers, and save the index for the backward pass."""
    return (stack[number], sink), number


def _take_backward(number: jax.Array, grads: tuple[jax.Array, jax.Array]) -> tuple[None, jax.Array, None]:
    """Write one layer's gradient into the gradient of the whole stack."""
    layer_grad, stack_grad = grads
    return None, lax.dynamic_update_index_in_dim(stack_grad, layer_grad, number, 0), None


_take.defvjp(_take_forward, _take_backward)
