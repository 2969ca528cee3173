"""Checks the outer optimizer of `diloco`, and applies it to the slow weights φ or to a segment of them."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array

from crossover_jax._base.leaves import PyTree, is_key, travels
from crossover_jax._jaxpr.reading import Equation, bodies, equations
from crossover_jax.algorithms.optimizers import apply_if_finite, is_track_finite_state, match_shapes
from crossover_jax.exchange.segments import Segments

PROBE_SIZE = 101  # an unusual leading size for traced leaves, by which their equations are recognized in the jaxpr
# Primitives that keep an array's shape, but are not elementwise.
COUPLING_PRIMITIVES = (
    "sort",
    "rev",
    "cumsum",
    "cumprod",
    "cummax",
    "cummin",
    "cumlogsumexp",
    "gather",
    "dot_general",
    "fft",
)


class RefusalsState(NamedTuple):
    """The state of `count_refusals`."""

    total_refused: jax.Array  # shape=(), dtype=int32


def is_refusals_state(node: Any) -> bool:
    return isinstance(node, RefusalsState)


def count_refusals() -> optax.GradientTransformation:
    """Create a counter of the pseudo-gradients that `diloco` rejects. Chain it into the outer optimizer.

    `total_refused` counts those of all workers, and is the same on each. If outer steps stream, a worker sends one
    change per step. Updates pass through unchanged.

    >>> outer_optimizer = optax.chain(optax.sgd(1.0, momentum=0.5, nesterov=True), count_refusals())
    >>> optax.tree.get(outer_optimizer.init(jnp.zeros(3)), "total_refused").item()
    0
    """

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
        del params
        return updates, state

    return optax.GradientTransformation(lambda params: RefusalsState(jnp.zeros((), jnp.int32)), update)


def add_refusals(state: PyTree, num_refused: Array) -> PyTree:
    """Add `num_refused` to the counter of rejected pseudo-gradients in the outer optimizer's state."""

    def add_to_counter(node: Any) -> Any:
        return RefusalsState(node.total_refused + num_refused) if is_refusals_state(node) else node

    return jax.tree.map(add_to_counter, state, is_leaf=is_refusals_state)


def find_outer_momentum(state: PyTree, slow: PyTree) -> PyTree | None:
    """Return the momentum of `optax.sgd` in the outer optimizer's state, or None if it has none."""

    def is_momentum(node: Any) -> bool:
        return isinstance(node, optax.TraceState) and match_shapes(slow)(node.trace)

    return next((node.trace for node in jax.tree.leaves(state, is_leaf=is_momentum) if is_momentum(node)), None)


def apply_mean(
    optimizer: optax.GradientTransformation, mean: PyTree, slow: PyTree, state: PyTree
) -> tuple[PyTree, PyTree]:
    """Step the slow weights by the outer optimizer on the mean pseudo-gradient, unless that step is not finite.

    Returns the new slow weights and the optimizer's new state. The trees may hold the whole model or one segment.
    """
    updates, new = optimizer.update(jax.tree.map(lambda x, like: x.astype(like.dtype), mean, slow), state, slow)
    return apply_if_finite(slow, updates, new, state)


def apply_mean_to_segment(
    optimizer: optax.GradientTransformation,
    mean: PyTree,
    slow: PyTree,
    state: PyTree,
    segments: Segments,
    number: Array,
) -> tuple[PyTree, PyTree, PyTree]:
    """Take the outer step on one segment, and return that segment, all slow weights, and the optimizer's state.

    `number` is the segment's index, or −1 for none. The optimizer's counters advance only after the last segment, so
    that they count the outer steps of each segment.
    """
    has_shapes = match_shapes(slow)

    def is_momentum(node: PyTree) -> bool:
        return has_shapes(node) and all(map(travels, jax.tree.leaves(node))) and not is_track_finite_state(node)

    def is_leaf(node: PyTree) -> bool:
        return is_track_finite_state(node) or is_momentum(node)

    def read(node: PyTree) -> PyTree:
        return segments.read(node, number) if is_momentum(node) else node

    def write(old: PyTree, new: PyTree) -> PyTree:
        if is_momentum(old):
            return segments.write(old, number, new)
        advances = number >= 0 if is_track_finite_state(old) else number == segments.num_segments - 1
        return jax.tree.map(lambda x, y: jnp.where(advances, y, x), old, new)

    new_segment, new = apply_mean(
        optimizer, mean, segments.read(slow, number), jax.tree.map(read, state, is_leaf=is_leaf)
    )
    return new_segment, segments.write(slow, number, new_segment), jax.tree.map(write, state, new, is_leaf=is_leaf)


def check_deterministic(state: PyTree) -> None:
    """Raise `ValueError` for a state with random keys: each worker has its own, and so would get its own φ."""
    if any(map(is_key, jax.tree.leaves(state))):
        raise ValueError(
            "`outer_optimizer` must take the same step on all workers, but this one draws random numbers, on each "
            "worker its own: add the noise in the inner optimizer."
        )


def check_elementwise(optimizer: optax.GradientTransformation, slow: PyTree) -> None:
    """Raise `ValueError` if the update of one value depends on others, which may be in another segment."""
    probe = jax.tree.map(lambda x: jax.ShapeDtypeStruct((PROBE_SIZE,) * min(x.ndim, 1) + x.shape[1:], x.dtype), slow)
    program = jax.make_jaxpr(optimizer.update)(probe, jax.eval_shape(optimizer.init, probe), probe)
    for equation in filter(_couples_values, equations(program)):
        raise ValueError(
            f"`outer_optimizer` must be elementwise with `stream=True`, as `optax.sgd` and `optax.adam` are, but this "
            f"one has a {equation.primitive.name} over a leaf, of which it would see only a segment: pass "
            "`stream=False`."
        )


def _couples_values(equation: Equation) -> bool:
    """Whether a jaxpr equation combines different elements of a parameter, and so is not elementwise."""
    # Only floating-point operands count. Checks for NaN reduce booleans, and work on a single segment too.
    operands = [var.aval for var in equation.invars if travels(var.aval) and var.aval.shape[:1] == (PROBE_SIZE,)]
    if not operands or bodies(equation):
        return False
    keeps_shape = all(var.aval.shape == operand.shape for var in equation.outvars for operand in operands)
    return not keeps_shape or equation.primitive.name in COUPLING_PRIMITIVES
