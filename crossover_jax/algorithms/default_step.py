"""Runs the two exchanges of the default gossip, after the optimizer's step. `default.py` has their equations."""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from crossover_jax._base.axes import axis_or_default
from crossover_jax._base.checksum import checksum_of_words
from crossover_jax._base.leaves import PyTree, broadcast_specs, is_none, widened
from crossover_jax.algorithms import damping, low_rank_mean
from crossover_jax.algorithms.default_state import UPDATE_PROJECTIONS, GossipState, as_before, as_real
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.sending_ahead import CORRELATION_DECAY, cosine, find_longest_lead, scale_lead
from crossover_jax.algorithms.statistics import from_rows, from_vector, is_statistics, project, to_rows, to_vector
from crossover_jax.algorithms.wrappers import check_not_skipped
from crossover_jax.backends.gpus import beside_gradient, gradient_token, own_zero
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import SCOPE, default_rank, is_averaged_whole
from crossover_jax.exchange.codes import Codec
from crossover_jax.exchange.means import shorten_for_sum, sum_together
from crossover_jax.exchange.packing import Leaves, check_specs, sent_leaf_indices
from crossover_jax.exchange.shards import on_parts, with_auto_axes
from crossover_jax.exchange.swaps import Swap, choose_swap

Arrays = list[jax.Array]


class Options(NamedTuple):
    """The arguments of `with_crossover`, and two more that the trainer has."""

    overlap: bool = True
    stream: int = 1
    rank: int | None = None
    wire: str | None = "int8"
    all_pairs: bool | None = None
    axis: str | None = None
    leaves: Leaves = None
    specs: PyTree = None
    peers: int = 1
    collective: str | None = None


class _Leaf(NamedTuple):
    """What a step knows of one leaf, or of a stack of leaves."""

    old: jax.Array  # x
    stepped: jax.Array  # x + u
    units: tuple[jax.Array, ...]  # each peer's codes minus its own
    grad: jax.Array


class _Step(NamedTuple):
    """What all leaves of a step share."""

    number: jax.Array
    is_current: jax.Array  # False if a loop has restored this worker's state, whose grids and spans are then its own
    next_held_share: jax.Array | None  # None for an optimizer that needs no damping


def exchange(
    options: Options,
    grads: PyTree,
    params: PyTree,
    stepped: PyTree,
    state: GossipState,
    optimizer_state: PyTree,
    number: jax.Array,
    *,
    hides: bool,
) -> tuple[PyTree, GossipState]:
    """Mix the `stepped` parameters, and return them with the next state. `hides` sends beside the gradient."""
    check_not_skipped()
    axis, codec = axis_or_default(options.axis), Codec.of(options.wire)
    check_specs(options.specs, axis)
    swap = choose_swap(
        codec, axis, options.peers, options.stream, options.overlap, options.all_pairs, options.collective
    )
    weights, treedef = jax.tree.flatten(stepped)
    if not (sent := [i for i in sent_leaf_indices(params, options.leaves) if jnp.size(weights[i])]):
        return stepped, state._replace(optimizer=optimizer_state)
    grads = jax.tree.leaves(grads) * (2 if isinstance(params, optax.LookaheadParams) else 1)
    old, new, grads = ([as_real(each[i]) for i in sent] for each in (jax.tree.leaves(params), weights, grads))
    # A leaf's grid has its place among all leaves, so that it stays there if others are frozen.
    places = np.flatnonzero([x is not None for x in jax.tree.leaves(params, is_leaf=is_none)])[sent]
    stride = number - state.last_step
    is_current = (stride >= 0) & (stride <= jnp.maximum(state.stride, 1))
    step = _Step(number, is_current, damping.find_held_share(state.optimizer, optimizer_state, params))

    def send(codes: Arrays) -> Arrays:
        specs, shared = broadcast_specs(options.specs, params), (number, is_current, gradient_token())
        return on_parts(swap.differences, codes, [specs[i] for i in sent], axis, shared, swap.peers)

    if options.overlap:
        all_codes = treedef.flatten_up_to(state.codes)
        codes = [all_codes[i] for i in sent]
        units = beside_gradient(send, codes, updates=new) if hides else send(codes)
    else:
        mixed = (y - _held(x, y, state, step) for x, y in zip(old, new, strict=True))
        all_codes, codes = [], []
        units = send([codec.encode(y, state.grids[place], number) for y, place in zip(mixed, places, strict=True)])

    posts = list(filter(is_statistics, jax.tree.leaves(optimizer_state, is_leaf=is_statistics)))
    leaves = [_Leaf(old[k], new[k], tuple(units[k :: len(sent)]), grads[k]) for k in range(len(sent))]
    agree = partial(_agree, swap=swap, rank=options.rank, places=places)
    small = state._replace(optimizer=posts, codes=None, last_step=state.last_step + stride, stride=stride)
    new, codes, small = with_auto_axes(agree, (new, codes, small), leaves, step, keeps_sharding=True)

    for i, x in zip(sent, new, strict=True):
        weights[i] = as_before(x, weights[i])
    for i, code in zip(sent, codes, strict=False):
        all_codes[i] = code
    means = iter(small.optimizer)
    optimizer_state = jax.tree.map(
        lambda x: next(means) if is_statistics(x) else x, optimizer_state, is_leaf=is_statistics
    )
    codes = treedef.unflatten(all_codes) if options.overlap else None
    return treedef.unflatten(weights), small._replace(optimizer=optimizer_state, codes=codes)


@jax.named_scope(SCOPE)
def _agree(
    values: tuple[Arrays, Arrays, GossipState],
    leaves: list[_Leaf],
    step: _Step,
    *,
    swap: Swap,
    rank: int | None,
    places: np.ndarray,
) -> tuple[Arrays, Arrays, GossipState]:
    """Add the change of gossip, take the all-reduce, and encode the next message. The state has only small arrays."""
    (weights, codes, state), codec, n = values, swap.codec, lax.axis_size(swap.axis)
    rank = default_rank([x.shape for x in weights], n) if rank is None else rank
    stacks = Stacks(weights)
    leaves, order = stacks.stack(leaves), places[np.concatenate(stacks.groups)]
    grids = state.grids[order]
    lead = scale_lead(find_longest_lead(n, swap.peers, swap.stream), state.correlation) if codes else jnp.zeros(())
    share = 1 / (swap.peers + 1)
    if step.next_held_share is not None and codes and not rank:
        share *= damping.find_mixed_share(state.correlation)

    def gossip(leaf: _Leaf, unit: jax.Array) -> jax.Array:
        wide = widened(leaf.old.dtype)
        return sum(each.astype(wide) for each in leaf.units) * unit.astype(wide)

    def find_spans(leaf: _Leaf) -> Arrays:
        has_spans = rank and not is_averaged_whole(leaf.old.shape, rank)
        return list(low_rank_mean.iterate(leaf.grad, omega)) if has_spans else []

    def reduce(leaf: _Leaf, change: jax.Array, bases: Arrays) -> Arrays:
        """Return the part of a leaf that is averaged exactly."""
        y = leaf.stepped - _held(leaf.old, leaf.stepped, state, step) + change
        return list(low_rank_mean.project(y, bases)) if bases else [y] * bool(rank)

    omega = low_rank_mean.draw_starts(step.number, rank, stacks.shapes)
    changes, spans = stacks.map(gossip, leaves, from_rows(stacks, share * grids)), stacks.map(find_spans, leaves)
    bases = low_rank_mean.orthonormalize_together(_read_spans(state.spans, spans), swap.axis)
    parts = jax.tree.map(partial(shorten_for_sum, num_terms=n), stacks.map(reduce, leaves, changes, bases))

    surveys = to_rows(stacks, stacks.map(partial(_survey, codec), leaves))
    (units, squares, largest_update, finest, zeros), update = surveys[:, :5].T, surveys[:, 5:].sum(0)
    spreads = (1 + swap.stream / 2 + jnp.abs(lead)) * largest_update
    proposals = codec.propose_grids(grids * step.is_current, units, spreads, finest, swap.stream)
    correlation = CORRELATION_DECAY * state.correlation + (1 - CORRELATION_DECAY) * cosine(update, state.last_update)
    held_share = jnp.zeros(()) if step.next_held_share is None else step.next_held_share
    # A pair's squared difference is twice the workers' variance, and mixing halves that.
    variance = jnp.sum(squares * grids**2) * swap.stream / 4
    averaged = _by_side(spans), [x.mean for x in state.optimizer], [correlation, held_share, variance]
    tags = jnp.append(zeros, _hash(to_vector([grids, state.spans])))
    gathered = proposals, jnp.where(step.is_current, tags, -1)

    own = jax.tree.map(lambda x: jnp.where(step.is_current, x, 0), parts)
    totals, (spans, posts, (correlation, held_share, variance)), (proposals, tags) = _all_reduce(
        own, averaged, gathered, swap.axis
    )

    # Workers that are current may still have states of different runs, and must then not mix.
    are_equal, num_current = ((tags == tags.max(0)) | (tags < 0)).all(0), jnp.sum(tags[:, 0] >= 0)
    may_mix, grids = step.is_current & are_equal[-1], proposals.max(0)

    def find_distance(total: jax.Array, own: jax.Array) -> jax.Array:
        count = num_current.astype(own.dtype)
        return jnp.where(jnp.isfinite(total), (total - count * own) / jnp.maximum(count, 1), 0)

    def finish(leaf: _Leaf, change: jax.Array, distances: Arrays, bases: Arrays, row: jax.Array) -> Arrays:
        """Return a leaf's new weights and codes.

        Zeros are spared, which keeps the mean only if all workers have the same. Otherwise the low-rank mean is left
        out, since it would also fill those that they share.
        """
        grid, has_same_zeros = row[0], row[1] > 0
        if bases:
            change += low_rank_mean.lift([jnp.where(has_same_zeros, d, 0) for d in distances], bases, change.shape)
        else:
            change += sum(distances)
        moves = may_mix & ~(has_same_zeros & _stays_zero(leaf))
        x = jnp.where(moves, (leaf.stepped + change).astype(leaf.stepped.dtype), leaf.stepped)
        ahead = lead * (difference(leaf.stepped, leaf.old) - _held(leaf.old, leaf.stepped, state, step))
        return [x, codec.encode(x + ahead, grid, step.number)] if codes else [x]

    rows = from_rows(stacks, jnp.stack([grids, are_equal[:-1]], 1))
    results = stacks.unstack(
        stacks.map(finish, leaves, changes, jax.tree.map(find_distance, totals, parts), bases, rows), weights
    )
    state = state._replace(
        optimizer=[
            type(old)(mean, jnp.full_like(old.num_averaged, n))
            for old, mean in zip(state.optimizer, posts, strict=True)
        ],
        grids=state.grids.at[order].set(grids),
        spans=to_vector(spans, len(state.spans)),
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


def _held(old: jax.Array, stepped: jax.Array, state: GossipState, step: _Step) -> jax.Array:
    """Return the part of an update that stays out of the exchange, in float32 or wider."""
    update = difference(stepped, old)
    return jnp.zeros_like(update) if step.next_held_share is None else state.held_share * update


def _stays_zero(leaf: _Leaf) -> jax.Array:
    """Return where a weight is zero before and after its update. A large leaf also has new zeros by chance."""
    return (leaf.old == own_zero(leaf.old)) & (leaf.stepped == own_zero(leaf.stepped))


@partial(jax.jit, static_argnames="codec", inline=True)  # traced once for each shape
def _survey(codec: Codec, leaf: _Leaf) -> jax.Array:
    """Return five figures of a leaf and the projections of its update, as one vector."""
    units, update = jnp.abs(leaf.units[0].astype(jnp.float32)), difference(leaf.stepped, leaf.old)
    update = jnp.where(jnp.isfinite(update), update, 0)
    figures = units.max(), jnp.sum(units**2), jnp.abs(update).max(), codec.find_finest_grid(leaf.old)
    return to_vector([*figures, _hash(_stays_zero(leaf)), project(update, UPDATE_PROJECTIONS)])


def _hash(x: jax.Array) -> jax.Array:
    """Return a checksum that float32 holds exactly."""
    words = x.astype(jnp.uint32) if x.dtype == bool else lax.bitcast_convert_type(x, jnp.uint32)
    return (checksum_of_words(words) >> 8).astype(jnp.float32)


def _by_side(spans: list[Arrays]) -> list[Arrays]:
    """Order spans so that their vector does not depend on how leaves are stacked."""
    return [[each[side] for each in spans if each] for side in range(2)]


def _read_spans(vector: jax.Array, like: list[Arrays]) -> list[Arrays]:
    sides = list(map(iter, from_vector(vector, _by_side(like))))
    return [[next(side) for side in sides] if each else [] for each in like]
