"""Refuses optimizers that normalize one worker's gradient. The mean of such steps is up to √n times too short."""

from typing import Any

import jax
import numpy as np
import optax

from crossover_jax._base.leaves import PyTree, contains_node, drop_static_leaves, is_own_gradient, travels
from crossover_jax.algorithms.optimizers import match_class_names
from crossover_jax.algorithms.wrappers import SECOND_MOMENT_NAMES

ADAPTIVE_STATES = "ScaleByAdanState", "FactoredState", "ScaleByLionState", "MuonState"
# The probe's gradients are above the usual epsilons, and below the usual thresholds of clipping.
PROBE_WEIGHT, PROBE_GRADIENTS, PROBE_STEPS, PROBE_LENGTH = 1e-5, (1e-6, 4e-6), 16, 4
OTHERS = (
    "Any other keeps its steps in `as_optax(allreduce_sgd(optimizer))`; `as_optax(crossover_sgd(optimizer, n))` needs "
    "a higher rate."
)


def check_not_normalizing(optimizer: optax.GradientTransformation, params: PyTree) -> None:
    """Raise `ValueError` if an optimizer keeps a moment to divide by, or if its steps ignore the gradient's length."""
    params = drop_static_leaves(params)
    state = jax.eval_shape(optimizer.init, params)
    found = [type(node).__name__ for node in jax.tree.leaves(state, is_leaf=_is_adaptive) if _is_adaptive(node)]
    is_corrected = contains_node(state, is_own_gradient)  # as in `gossip_adamw` and `gossip_lars`
    if not found and (is_corrected or not _ignores_length(optimizer, params)):
        return
    raise ValueError(
        f"`optimizer` must not normalize one worker's gradient, got {f'a `{found[-1]}`' if found else 'one'}, whose "
        "steps are up to √n times too short for n workers. For Adam or AdamW, replace both calls by "
        "`crossover_adamw(learning_rate)`, and for RMSProp add `b1=0, b2=decay, weight_decay=0`. For Muon, replace "
        "them by `crossover_muon(learning_rate)`. In a chain, replace only `scale_by_adam` by "
        "`scale_by_gossip_adam(n, b2=0.999)`, `adamw` by `gossip_adamw(learning_rate, n, b2=0.999)`, or LARS by "
        f"`gossip_lars(learning_rate, n)`. {OTHERS}"
    )


def _is_adaptive(node: Any) -> bool:
    has_squares = not set(getattr(type(node), "_fields", ())).isdisjoint(SECOND_MOMENT_NAMES)
    return type(node).__module__.startswith("optax.") and (has_squares or match_class_names(*ADAPTIVE_STATES)(node))


def _ignores_length(optimizer: optax.GradientTransformation, params: PyTree) -> bool:
    """Whether a gradient four times as long moves a leaf of a tiny model less than twice as far."""
    rng = np.random.default_rng(0)

    def draw(x: Any) -> Any:
        shape = np.minimum(np.shape(x), PROBE_LENGTH).astype(int)
        return np.asarray(rng.uniform(0.5, 1, shape) * rng.choice([-1, 1], shape), np.float32) if travels(x) else None

    weights, grads = optax.tree.scale(PROBE_WEIGHT, jax.tree.map(draw, params)), jax.tree.map(draw, params)

    def move(length: jax.Array) -> PyTree:
        def step(state: PyTree, _: None) -> tuple[PyTree, PyTree]:
            return optimizer.update(optax.tree.scale(length, grads), state, weights)[::-1]

        return jax.lax.scan(step, optimizer.init(weights), length=PROBE_STEPS)[1]

    lengths = np.outer(PROBE_GRADIENTS, [1, -1]).astype(np.float32)  # weight decay and noise cancel between the signs
    try:
        with jax.core.eval_context(), jax.numpy_dtype_promotion("standard"), jax.transfer_guard("allow"):
            moves = jax.device_get(jax.jit(jax.vmap(jax.vmap(move)))(lengths))
    except Exception:  # it needs the real shapes, a loss, a bound axis or traced arguments, so nothing can be told
        return False
    distances = [np.abs(x[:, 0] - x[:, 1]).reshape(2, -1).sum(1) for x in jax.tree.leaves(moves) if x.size]
    return any(long < 2 * short for short, long in distances)
