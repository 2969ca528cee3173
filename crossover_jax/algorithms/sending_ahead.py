"""Predicts the optimizer's update for `crossover_sgd(..., overlap=True)`.

An overlapped exchange starts before this step's update u is known, so it sends the parameters x plus a prediction:

    y = x + a u',   x <- x + u + (W y − y)

u' is the previous update, a is the prediction factor, and W is the mixing matrix. A perfect prediction, a u' = u, gives
the same result as mixing after the update, W (x + u). The terms W y − y always sum to zero over the workers, so a wrong
prediction does not move their mean.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.references import keep_zeros
from crossover_jax.backends.cpu_forms import concatenate
from crossover_jax.backends.gpus import own_zero
from crossover_jax.backends.stacks import Stacks
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.mixing import Mix
from crossover_jax.exchange.packing import Leaves, select_sent_leaves
from crossover_jax.exchange.rounds import Rounds

# The prediction factor is `LEAD` times the correlation between successive updates, so it vanishes without momentum.
# `LEAD` exceeds 1 because a worker keeps a share of what it sends, and momentum keeps moving it in the same direction.
LEAD = 1.6
SHORT_LEAD = 1.2  # with several peers, or as one of two, a worker keeps less, and `LEAD` would overshoot
LONG_LEAD = 4.0  # of a stream, whose loss rose with a longer one
CORRELATION_DECAY = 0.9
# Below this correlation, updates alternate in sign, and the prediction factor turns negative, down to −½. On a
# quadratic loss, that doubles the largest stable learning rate of plain SGD, to that of AllReduce.
ALTERNATION_THRESHOLD = -0.5


class AheadState(NamedTuple):
    optimizer: PyTree
    last_update: PyTree  # only for the exchanged leaves, in bfloat16, which is precise enough for a prediction
    correlation: jax.Array  # shape=(), dtype=float32: a moving average of the cosine between successive updates


def is_ahead_state(node: PyTree) -> bool:
    """Whether a node is the state in which overlapped gossip keeps its previous update."""
    return isinstance(node, AheadState)


def with_last_update(
    optimizer: optax.GradientTransformationExtraArgs, leaves: Leaves
) -> optax.GradientTransformationExtraArgs:
    """Wrap an optimizer so that its state also keeps the last update and the correlation of successive updates."""

    def init(params: PyTree) -> AheadState:
        zeros = jax.tree.map(lambda x: jnp.zeros_like(_to_bfloat16(x)), select_sent_leaves(params, leaves))
        return AheadState(optimizer.init(params), zeros, jnp.zeros((), jnp.float32))

    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> tuple[PyTree, AheadState]:
        updates, optimizer_state = optimizer.update(updates, state.optimizer, params, **extra)
        last_update = jax.tree.map(
            lambda u, last: None if last is None else _to_bfloat16(u), updates, state.last_update
        )
        similarity = cosine(last_update, state.last_update)
        correlation = CORRELATION_DECAY * state.correlation + (1 - CORRELATION_DECAY) * similarity
        return updates, AheadState(optimizer_state, last_update, correlation)

    return optax.GradientTransformationExtraArgs(init, update)


def mix_ahead(
    mix: Mix, params: PyTree, last_update: PyTree, correlation: jax.Array, step: Step, reference: PyTree = None
) -> PyTree:
    """Mix y, the parameters x plus their predicted update, with peers, and return x + (W y − y).

    With a `reference` that all workers share, y is sent as its delta from that.
    """
    factor = scale_lead(choose_lead(mix), correlation)

    def predict(x: Any, update: jax.Array | None, r: jax.Array | None = None) -> Any:
        if update is None:
            return x
        x = jnp.asarray(x)
        update = jnp.where(x == own_zero(x), own_zero(update), update)  # a weight that was just pruned stays
        x = x if r is None else difference(x, r)
        wide = widened(x.dtype)
        y = (x.astype(wide) + factor.astype(wide) * update.astype(wide)).astype(x.dtype)
        return jnp.where(jnp.isfinite(y), y, x)  # a prediction that overflows must not reach the peers

    def add_change(x: Any, update: jax.Array | None, change: jax.Array) -> Any:
        if update is None:
            return x
        return (jnp.asarray(x, change.dtype) + change).astype(jnp.result_type(x))

    references = [] if reference is None else [reference]
    predicted = jax.tree.map(predict, params, last_update, *references)
    changes = _change_from_mixing(mix, predicted, step)
    changes = changes if reference is None else keep_zeros(mix, changes, params, reference)
    return jax.tree.map(add_change, params, last_update, changes)


def scale_lead(longest: float, correlation: jax.Array) -> jax.Array:
    """Return the prediction factor for this correlation between successive updates."""
    return longest * jnp.maximum(correlation, 0) + jnp.minimum(correlation - ALTERNATION_THRESHOLD, 0)


def choose_lead(mix: Mix) -> float:
    if not isinstance(mix.function, Rounds):
        return SHORT_LEAD
    table, (_, peers, num_workers) = mix.function.table, mix.function.pool.receive_from.shape
    return find_longest_lead(num_workers, peers, table.size / max(1, (table >= 0).sum().item()))


def find_longest_lead(num_workers: int, peers: int, stream: float) -> float:
    """Return how many updates ahead a worker sends. A segment of a stream waits for several steps."""
    if peers > 1:
        return SHORT_LEAD
    return min(max(LEAD if num_workers > 2 else SHORT_LEAD, stream), LONG_LEAD)


def _change_from_mixing(mix: Mix, tree: PyTree, step: Step) -> PyTree:
    """Return `mix(tree, step) − tree`, which some exchanges compute directly."""
    if isinstance(mix.function, Rounds) and mix.function.computes_change(tree):
        return mix.function.change(tree, step)
    return jax.tree.map(lambda new, old: difference(new, old) if travels(old) else old, mix(tree, step), tree)


def _to_bfloat16(x: jax.Array) -> jax.Array:
    return x if jnp.iscomplexobj(x) else x.astype(jnp.bfloat16)


def cosine(first: PyTree, second: PyTree) -> jax.Array:
    """Return the cosine similarity of two trees, or 0 if one is zero or so large that its square overflows."""
    lists = jax.tree.leaves(first), jax.tree.structure(first).flatten_up_to(second)
    products = list(map(_inner_products, *map(Stacks(*lists).stack, lists))) or [jnp.zeros(3, jnp.float32)]
    product, first_square, second_square = concatenate(products).reshape(-1, 3).sum(0)
    norms = jnp.sqrt(first_square) * jnp.sqrt(second_square)
    is_defined = jnp.isfinite(norms) & (norms > 0)
    return jnp.where(is_defined, product, 0) / jnp.where(is_defined, norms, 1)


def _inner_products(x: jax.Array, y: jax.Array) -> jax.Array:
    """Return x·y, x·x and y·y in float32."""
    x, y = x.astype(widened(x.dtype)), y.astype(widened(y.dtype))
    return jnp.stack([jnp.real(jnp.conj(a) * b).sum() for a, b in ((x, y), (x, x), (y, y))]).astype(jnp.float32)
