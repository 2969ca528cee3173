"""Swaps the codes of the default gossip and adds their difference, then hands on to `default_mean.py`."""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from crossover_jax._base.axes import axis_or_default
from crossover_jax._base.leaves import PyTree, broadcast_specs, is_none
from crossover_jax.algorithms import damping
from crossover_jax.algorithms.default_mean import Arrays, Leaf, Round, add_held, agree, find_spans, to_weights
from crossover_jax.algorithms.default_state import GossipState, as_before, as_real
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.statistics import (
    from_vector,
    is_statistics,
)
from crossover_jax.algorithms.wrappers import check_not_skipped
from crossover_jax.backends.gpus import beside_gradient, finish_together, gradient_token
from crossover_jax.costs.exact_means import default_rank
from crossover_jax.exchange.codes import Codec
from crossover_jax.exchange.packing import Leaves, check_specs, sent_leaf_indices
from crossover_jax.exchange.shards import on_parts, with_auto_axes
from crossover_jax.exchange.swaps import choose_swap


class Options(NamedTuple):
    """The arguments of `with_crossover`, two more that the trainer has, and what is known of the optimizer."""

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
    trusts_optimizer: bool = False  # its update is finite just if the squared gradient is


def exchange(
    options: Options,
    grads: PyTree,
    params: PyTree,
    stepped: PyTree,
    state: GossipState,
    optimizer_state: PyTree,
    number: jax.Array,
    *,
    hides_behind: jax.Array | None,
) -> tuple[PyTree, GossipState]:
    """Mix the `stepped` parameters, and return them with the next state.

    With overlap, the message is awaited only after `hides_behind`, a value that needs the whole gradient.
    """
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
    rank = default_rank([x.shape for x in old], lax.axis_size(axis)) if options.rank is None else options.rank
    # A leaf's grid has its place among all leaves, so that it stays there if others are frozen.
    places = np.flatnonzero([x is not None for x in jax.tree.leaves(params, is_leaf=is_none)])[sent]

    stride, share = number - state.last_step, jnp.float32(1 / (swap.peers + 1))
    held_share = damping.find_held_share(state.optimizer, optimizer_state, params)
    if held_share is not None and options.overlap and not rank:
        share *= damping.find_mixed_share(state.correlation)
    step = Round(number, (stride >= 0) & (stride <= jnp.maximum(state.stride, 1)), share, held_share)

    def send(codes: Arrays) -> Arrays:
        specs, shared = broadcast_specs(options.specs, params), (number, step.is_current, gradient_token())
        return on_parts(swap.differences, codes, [specs[i] for i in sent], axis, shared, swap.peers)

    updates = [_round_update(y, x) for x, y in zip(old, new, strict=True)]
    unmixed = [add_held(y, -u, state, step) for y, u in zip(new, updates, strict=True)]
    grids = from_vector(state.grids[places], [share] * len(sent))
    all_codes = treedef.flatten_up_to(state.codes) if options.overlap else []
    codes = [all_codes[i] for i in sent] if options.overlap else []
    if not options.overlap:
        units = send([codec.encode(y, grid, number) for y, grid in zip(unmixed, grids, strict=True)])
    elif hides_behind is None:
        units = send(codes)
    else:
        units = beside_gradient(send, codes, updates=hides_behind.astype(jnp.float32))
    if swap.peers > 1:
        units = [jnp.stack(units[k :: len(sent)]).sum(0, jnp.float32) for k in range(len(sent))]
    mixed = [y + to_weights(each, share * grid) for y, each, grid in zip(unmixed, units, grids, strict=True)]
    spans = with_auto_axes(partial(find_spans, like=old, rank=rank), grads, number)
    # The gradient is freed here. Without the barrier, XLA would repeat the optimizer's step for each reader below.
    (updates, mixed, spans), optimizer_state = finish_together((updates, mixed, spans), optimizer_state, min_size=2**16)

    posts = list(filter(is_statistics, jax.tree.leaves(optimizer_state, is_leaf=is_statistics)))
    small = state._replace(optimizer=posts, codes=None, last_step=state.last_step + stride, stride=stride)
    finish, leaves = partial(agree, swap=swap, rank=rank, places=places), list(map(Leaf, old, updates, units, mixed))
    new, codes, small = with_auto_axes(finish, (old, codes, small), leaves, spans, step, keeps_sharding=True)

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


def _round_update(stepped: jax.Array, old: jax.Array) -> jax.Array:
    """Return an update in bfloat16, by a rounding that the compiler cannot remove for some readers and not others."""
    update = difference(stepped, old).astype(jnp.float32)
    return lax.reduce_precision(jnp.where(jnp.abs(update) < 2.0**127, update, 0), 8, 7).astype(jnp.bfloat16)
