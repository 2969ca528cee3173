"""Defines the state of the default gossip. It does not depend on the number of workers, and begins as zeros."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax._base.leaves import PyTree, is_none
from crossover_jax.algorithms.adam import ScaleByGossipAdamState
from crossover_jax.algorithms.clipping import init_late_clip
from crossover_jax.algorithms.shared_adam import share_adam_state
from crossover_jax.algorithms.sharing import SharedClipState
from crossover_jax.algorithms.statistics import PostedStatistics, Statistics
from crossover_jax.costs.exact_means import count_spans
from crossover_jax.exchange.codes import Codec

UPDATE_PROJECTIONS = 256  # they give the cosine between two updates to about 0.06, before it is averaged


class GossipState(NamedTuple):
    """The state of the default gossip. All workers have the same fields from `grids` to `distance`."""

    optimizer: PyTree
    codes: PyTree  # the next message, in the shapes of the exchanged leaves; None without overlap
    grids: jax.Array  # shape=(leaves,): the unit of each leaf's codes
    spans: jax.Array  # shape=(size,): the directions of the next low-rank mean, not yet orthonormal
    correlation: jax.Array  # shape=(): a moving average of the cosine between successive updates
    held_share: jax.Array  # shape=(): the share of the next update that is added only after the exchange
    distance: jax.Array  # shape=(): an estimate of the consensus distance
    last_update: jax.Array  # shape=(UPDATE_PROJECTIONS,): random projections of this worker's
    last_step: jax.Array  # shape=(), dtype=int32: the step that made this state
    stride: jax.Array  # shape=(), dtype=int32: by how much the step had grown then


def is_gossip_state(node: Any) -> bool:
    return isinstance(node, GossipState)


def init_state(optimizer_state: PyTree, sent: PyTree, codec: Codec | None, rank: int | None) -> GossipState:
    """Return the first state. `sent` has the exchanged leaves, and None for the others."""
    weights = jax.tree.map(as_real, sent)
    codes = None if codec is None else jax.tree.map(lambda x: jnp.zeros_like(x, codec.dtype), weights)
    num_spans = max(1, count_spans([x.shape for x in jax.tree.leaves(weights)], rank))  # orbax saves no empty array
    shapes = [max(1, len(jax.tree.leaves(sent, is_leaf=is_none))), num_spans, (), (), (), UPDATE_PROJECTIONS]
    floats, steps = [jnp.zeros(shape, jnp.float32) for shape in shapes], [jnp.zeros((), jnp.int32) for _ in range(2)]
    return GossipState(with_posted_statistics(optimizer_state), codes, *floats, *steps)


def with_posted_statistics(optimizer_state: PyTree) -> PyTree:
    """Convert the states of transformations that share statistics, so that they leave the all-reduce to the gossip."""

    def convert(node: Any) -> Any:
        if isinstance(node, ScaleByGossipAdamState):
            return share_adam_state(node.count, node.mu, node.nu)
        node = init_late_clip() if isinstance(node, SharedClipState) else node
        return PostedStatistics(*node) if isinstance(node, Statistics) else node

    kinds = ScaleByGossipAdamState | SharedClipState | Statistics
    return jax.tree.map(convert, optimizer_state, is_leaf=lambda node: isinstance(node, kinds))


def as_real(x: jax.Array) -> jax.Array:
    """Give a complex leaf a last axis of its real and imaginary parts."""
    return jnp.stack([x.real, x.imag], -1) if jnp.iscomplexobj(x) else jnp.asarray(x)


def as_before(x: jax.Array, like: jax.Array) -> jax.Array:
    """Undo `as_real`."""
    return jax.lax.complex(x[..., 0], x[..., 1]) if jnp.iscomplexobj(like) else x
