"""Takes the one all-reduce of the default gossip, adds the low-rank mean, and encodes the next message."""

import itertools
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._base.checksum import checksum_of_words
from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.algorithms import low_rank_mean
from crossover_jax.algorithms.default_state import UPDATE_PROJECTIONS, GossipState
from crossover_jax.algorithms.sending_ahead import CORRELATION_DECAY, cosine, find_longest_lead, scale_lead
from crossover_jax.algorithms.statistics import (
    add_projections,
    from_rows,
    from_vector,
    hash_positions,
    project,
    shorten,
    to_rows,
    to_vector,
)
from crossover_jax.backends.gpus import own_zero
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import SCOPE, is_averaged_whole
from crossover_jax.exchange.codes import Codec, draw_fraction
from crossover_jax.exchange.means import pack_for_sum, shorten_for_sum, sum_together, unpack_sum
from crossover_jax.exchange.swaps import Swap

Arrays = list[jax.Array]
GRID_DECAY = 0.7  # the most by which a grid shrinks between two messages of a segment
HELD_DECAY = 0.95


class Leaf(NamedTuple):
    """What a step knows of one leaf, or of a stack of leaves, after gossip."""

    old: jax.Array  # x
    update: jax.Array  # u in bfloat16, which suffices for the prediction and for statistics
    units: jax.Array  # the sum of the peers' codes minus its own
    mixed: jax.Array  # y, in float32 or wider, without the part of u that is held back


class Round(NamedTuple):
    """What all leaves of a step share."""

    number: jax.Array
    is_current: jax.Array  # False if a loop has restored this worker's state, whose grids and spans are then its own
    share: jax.Array  # of a peer's difference, that gossip adds
    held_share: jax.Array | None  # for the next step; None for an optimizer that needs no damping


@jax.named_scope(SCOPE)
def agree(
    values: tuple[Arrays, Arrays, GossipState],
    leaves: list[Leaf],
    own_spans: list[Any],
    step: Round,
    *,
    swap: Swap,
    rank: int,
    places: np.ndarray,
) -> tuple[Arrays, Arrays, GossipState]:
    """Take the all-reduce, add the low-rank mean, and encode the next message. The state has only small arrays."""
    (weights, codes, state), codec, n = values, swap.codec, lax.axis_size(swap.axis)
    stacks = _stack_alike(weights)
    leaves, order = stacks.stack(leaves), places[np.concatenate(stacks.groups)]
    grids = state.grids[order]
    lead = scale_lead(find_longest_lead(n, swap.peers, swap.stream), state.correlation) * bool(codes)

    def reduce(leaf: Leaf, bases: Arrays) -> Arrays:
        """Return the part of a leaf that is averaged exactly."""
        parts = list(low_rank_mean.project(leaf.mixed, bases)) if bases else [leaf.mixed] * bool(rank)
        return [shorten_for_sum(x, n) for x in parts]

    bases = low_rank_mean.orthonormalize_together(_read_spans(state.spans, own_spans), swap.axis)
    spans = to_vector(_by_side(own_spans))
    parts = stacks.map(reduce, leaves, bases)
    survey = partial(_survey, codec, 1 + swap.stream / 2 + jnp.abs(lead))
    surveys = to_rows(stacks, stacks.map(survey, leaves, from_rows(stacks, grids / swap.peers)))
    (proposals, zeros, squares), update = surveys[:, :3].T, add_projections(surveys[:, 3:-1])
    proposals = jnp.maximum(proposals, step.is_current * GRID_DECAY ** (1 / swap.stream) * grids)
    if codec.bits:  # on a constant grid, a difference of a whole range would stay unseen
        proposals *= 1 + draw_fraction(step.number) / (4 * swap.stream)
    tags = jnp.append(zeros, checksum_of_words(to_vector([grids, state.spans]).view(jnp.uint32)) >> 8)
    correlation = CORRELATION_DECAY * state.correlation + (1 - CORRELATION_DECAY) * cosine(update, state.last_update)
    # The share comes a step late, which for an oscillation may be the wrong phase. So it keeps its peaks.
    held_share = jnp.maximum(0 if step.held_share is None else step.held_share, HELD_DECAY * state.held_share)
    variance = jnp.sum(squares) * swap.stream / 4  # a pair's squared difference is twice that, and mixing halves it

    (totals, packed), means, (proposals, tags) = _all_reduce(
        summed=(jax.tree.map(lambda x: jnp.where(step.is_current, x, 0), parts), pack_for_sum(spans, n)),
        averaged=([x.mean for x in state.optimizer], correlation, held_share, variance),
        gathered=(proposals, jnp.where(step.is_current, tags, -1)),
        axis=swap.axis,
    )
    posts, correlation, held_share, variance = means
    are_equal, num_current = ((tags == tags.max(0)[None]) | (tags < 0)).all(0), jnp.sum(tags[:, 0] >= 0)
    may_mix = step.is_current & are_equal[-1]  # workers that are current may still have states of different runs

    def find_distance(total: jax.Array, own: jax.Array) -> jax.Array:
        count = num_current.astype(own.dtype)
        return jnp.where(jnp.isfinite(total) & may_mix, (total - count * own) / jnp.maximum(count, 1), 0)

    def finish(leaf: Leaf, distances: Arrays, bases: Arrays, row: jax.Array) -> Arrays:
        """Return a leaf's new weights and codes.

        Zeros are spared, which keeps the mean only if all workers have the same. Otherwise the low-rank mean is left
        out, since it would also fill those that they share.
        """
        grid, undone, has_same_zeros = row[0], row[1], row[2] > 0
        if bases:
            distances = [low_rank_mean.lift([d * has_same_zeros for d in distances], bases, leaf.old.shape)]
        x = add_held(leaf.mixed - to_weights(leaf.units, undone) + sum(distances), leaf.update, state, step)
        x = jnp.where(has_same_zeros & _stays_zero(leaf), leaf.old, x.astype(leaf.old.dtype))
        ahead = add_held(leaf.update, -leaf.update, state, step)
        return [x, codec.encode(x + lead * ahead, grid, step.number)] if codes else [x]

    undone, grids = jnp.where(may_mix, 0, step.share * grids), proposals.max(0)
    rows = from_rows(stacks, jnp.stack([grids, undone, are_equal[:-1]], 1))
    results = stacks.unstack(
        stacks.map(finish, leaves, jax.tree.map(find_distance, totals, parts), bases, rows), weights
    )
    num_averaged = jnp.full_like(variance, n)
    state = state._replace(
        optimizer=[type(old)(mean, num_averaged) for old, mean in zip(state.optimizer, posts, strict=True)],
        grids=state.grids.at[order].set(grids),
        spans=to_vector(unpack_sum(packed, len(spans)), len(state.spans)),
        correlation=correlation,
        held_share=held_share,
        distance=jnp.sqrt(variance),
        last_update=update,
    )
    return [each[0] for each in results], [each[1] for each in results if codes], state


def _all_reduce(summed: PyTree, averaged: PyTree, gathered: PyTree, axis: str) -> PyTree:
    """Sum, average and gather three trees of small arrays over all workers, by a single all-reduce."""
    n = lax.axis_size(axis)
    is_own = (jnp.arange(n) == lax.axis_index(axis))[:, None]

    def finite(x: jax.Array) -> jax.Array:
        return jnp.where(jnp.isfinite(x), x, 0).astype(jnp.float32)

    averaged = jax.tree.map(lambda x: finite(x) / n, averaged)
    return sum_together((summed, averaged, jax.tree.map(lambda x: jnp.where(is_own, finite(x), 0), gathered)), axis)


def add_held(x: jax.Array, update: jax.Array, state: GossipState, step: Round) -> jax.Array:
    """Add the part of an update that stays out of the exchange, in float32 or wider."""
    x = x.astype(widened(x.dtype))
    return x if step.held_share is None else x + state.held_share * update.astype(x.dtype)


def to_weights(units: jax.Array, grid: jax.Array) -> jax.Array:
    return units.astype(jnp.float32) * grid


def _stays_zero(leaf: Leaf) -> jax.Array:
    """Return where a weight is zero before and after its update. A large leaf also has new zeros by chance."""
    return (leaf.old == own_zero(leaf.old)) & (leaf.update == own_zero(leaf.update))


@partial(jax.jit, static_argnames="codec", inline=True)  # traced once for each shape
def _survey(codec: Codec, reach: jax.Array, leaf: Leaf, grid: jax.Array) -> jax.Array:
    """Return a leaf's proposed grid, a checksum of its zeros, its squared difference and its update's projections."""
    proposals = codec.propose_grid(leaf.old, leaf.units, grid, reach * leaf.update.astype(jnp.float32))
    zeros = jnp.where(_stays_zero(leaf), hash_positions(leaf.old.shape), 0)
    shorten_by = partial(shorten, size=UPDATE_PROJECTIONS)
    figures = (
        shorten_by(jnp.max, proposals).max(),
        shorten_by(partial(jnp.sum, dtype=jnp.uint32), zeros).sum(dtype=jnp.uint32) >> 8,  # float32 holds 24 bits
        shorten_by(jnp.sum, to_weights(leaf.units, grid) ** 2).sum(),
    )
    return to_vector([*figures, project(leaf.update, UPDATE_PROJECTIONS)])


@jax.named_scope(SCOPE)
def find_spans(grads: Arrays, number: jax.Array, *, like: Arrays, rank: int) -> list[Arrays]:
    """Return this worker's spans for each stack of the leaves `like`, or none for one that is averaged whole."""
    stacks = _stack_alike(like)
    omega = low_rank_mean.draw_starts(number, rank, stacks.shapes)
    factors = itertools.count(1)  # XLA would concatenate the gradients that meet the same Ω; its scale has no effect

    def iterate(grad: jax.Array) -> Arrays:
        has_spans = rank and not is_averaged_whole(grad.shape, rank)
        return list(low_rank_mean.iterate(grad, next(factors) * omega)) if has_spans else []

    return stacks.map(iterate, stacks.stack(grads))


def _stack_alike(leaves: Arrays) -> Stacks:
    """Group leaves by shape and dtype alone, so that the state's vectors do not depend on their sharding."""
    return Stacks([jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves])


def _by_side(spans: list[Arrays]) -> list[Arrays]:
    """Order spans so that their vector does not depend on how leaves are stacked."""
    return [[each[side] for each in spans if each] for side in range(2)]


def _read_spans(vector: jax.Array, like: list[Arrays]) -> list[Arrays]:
    sides = list(map(iter, from_vector(vector, _by_side(like))))
    return [[next(side) for side in sides] if each else [] for each in like]
