"""The default gossip as one update, with two collectives. For one worker with the weights x:

    u = optimizer(gradient)                 corrected by the statistics of the step before
    y = x + u + (peer's q − q) grid / 2     gossip; the codes q travel while the gradient is computed
    x <- y + low-rank part of (⟨y⟩ − y)     one all-reduce, which also gives the next statistics, spans and grids
    q <- (x + lead u) / grid, modulo 256    the next message, which predicts the next update

Both exchanges add up to zero over the workers, so they keep the workers' mean whatever the state holds.
`default_step.py` has the second line, `default_mean.py` the last two, and `default_state.py` the state.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from crossover_jax._base.axes import axis_or_default, check_axis, same_on_all_workers, vary
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.accumulation import agree_on_counters, find_accumulator, mark_counters
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer
from crossover_jax.algorithms.default_state import GossipState, init_state, is_gossip_state
from crossover_jax.algorithms.default_step import Options, exchange
from crossover_jax.algorithms.optimizers import as_optimizer, is_finite_update, make_checked_init, select_state
from crossover_jax.algorithms.sending_ahead import AheadState, is_ahead_state
from crossover_jax.algorithms.statistics import is_statistics, project_all
from crossover_jax.backends.gpus import pin_layouts
from crossover_jax.costs.exact_means import NUM_PROJECTIONS
from crossover_jax.exchange.codes import Codec
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.packing import select_sent_leaves
from crossover_jax.exchange.wire import check_wire


def default_algorithm(optimizer: Optimizer, options: Options) -> Algorithm:
    """Join an optimizer to the default gossip, for any number of workers."""
    check_wire(options.wire)
    if options.stream is True:
        raise ValueError("`stream` must be a number, got True: `stream=4` sends a quarter of the model at each step.")
    at_least(1, stream=options.stream, peers=options.peers)
    at_least(0, rank=options.rank or 0)
    optimizer = as_optimizer(optimizer)

    def init(params: PyTree) -> GossipState:
        codec, sent = Codec.of(options.wire) if options.overlap else None, select_sent_leaves(params, options.leaves)
        return init_state(make_checked_init(optimizer)(params), sent, codec, options.rank)

    @jax.numpy_dtype_promotion("standard")
    def update(grads: PyTree, state: GossipState, params: PyTree, step: Step, **extra: Any) -> tuple[PyTree, PyTree]:
        check_axis(axis := axis_or_default(options.axis))
        accumulates = find_accumulator(state.optimizer) is not None and lax.axis_size(axis) > 1
        before = agree_on_counters(state.optimizer) if accumulates else state.optimizer
        updates, after = optimizer.update(grads := pin_layouts(grads), before, params, **extra)
        is_finite = _is_finite(params, updates, grads if options.trusts_optimizer else None)
        stepped, after = select_state(is_finite, (optax.apply_updates(params, updates), after), (params, before))
        if lax.axis_size(axis) == 1:
            return stepped, state._replace(optimizer=after)

        mix = partial(exchange, options, grads, params, stepped, state, after)
        if not accumulates:
            return mix(same_on_all_workers(jnp.asarray(step, jnp.int32)), hides_behind=is_finite)

        def wait() -> tuple[PyTree, GossipState]:
            kept = jax.tree.map(lambda x, old: old if is_statistics(x) else x, after, before, is_leaf=is_statistics)
            return stepped, state._replace(optimizer=kept)

        def on_each_worker(branch: Any) -> PyTree:  # both branches must have the same types
            return jax.tree.map(partial(vary, axis=axis), branch())

        count, next_count = (find_accumulator(each).gradient_step for each in (before, after))
        branches = (partial(on_each_worker, each) for each in (partial(mix, count, hides_behind=None), wait))
        params, new = lax.cond(next_count != count, *branches)
        return params, new._replace(optimizer=mark_counters(new.optimizer, state.optimizer))

    return Algorithm(init, update)


def _is_finite(params: PyTree, updates: PyTree, grads: PyTree | None) -> jax.Array:
    """Return whether a step may be taken. Deciding by `grads` saves computing the optimizer's step twice."""
    leaves = jax.tree.leaves(grads)
    if {jnp.result_type(g) for g in leaves} != {jnp.dtype(jnp.float32)}:  # a narrower moment overflows sooner
        return is_finite_update(params, updates, ())
    return is_finite_update((), (), project_all(leaves, NUM_PROJECTIONS)[:, -1].sum())  # as Adam does


def estimate_distance(state: PyTree) -> jax.Array | None:
    """Return the consensus distance as each worker's latest messages show it, or None for another algorithm's state.

    It sends nothing. Messages carry the weights before they are mixed, so the estimate is good only to a factor of two.
    """
    states = list(filter(is_gossip_state, jax.tree.leaves(state, is_leaf=is_gossip_state)))
    return jax.tree.leaves(states[0].distance)[0] if len(states) == 1 else None


def find_overlapped_states(state: PyTree) -> list[AheadState | GossipState]:
    """Return the states of overlapped gossip in a tree, which have a `correlation`."""

    def is_overlapped(node: Any) -> bool:
        return is_ahead_state(node) or (is_gossip_state(node) and node.codes is not None)

    return list(filter(is_overlapped, jax.tree.leaves(state, is_leaf=is_overlapped)))


def update_correlation(state: PyTree) -> jax.Array:
    """Return each worker's correlation between successive updates, which shows whether overlapped gossip oscillates.

    It is a moving average of their cosine over about ten steps, and normally near the optimizer's momentum. If it is
    below −0.2 while the loss rises, lower the learning rate, or leave out `overlap`. Reading it sends nothing.

    Args:
      state: a tree that holds the state of one overlapped gossip, such as a `TrainState`.

    Returns:
      A number between −1 and 1 for each worker of `state`.

    >>> import crossover_jax as cj
    >>> algorithm = cj.crossover_sgd(optax.sgd(0.1), 2, overlap=True)
    >>> update_correlation(cj.copies(algorithm.init(jnp.zeros(3)), 2)).tolist()
    [0.0, 0.0]
    """
    states = find_overlapped_states(state)
    if len(states) != 1:
        raise ValueError(
            f"`state` must hold the state of one `crossover_sgd(..., overlap=True)` or `crossover_adamw`, got "
            f"{len(states)}: pass that optimizer's state. For other algorithms, watch `consensus_distance`."
        )
    (correlation,) = jax.tree.leaves(states[0].correlation)  # flax.nnx wraps it in a variable
    return correlation
