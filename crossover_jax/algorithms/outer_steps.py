"""Trains with an inner optimizer at every step, and an outer optimizer whenever the workers communicate.

The inner optimizer updates the fast weights θ, which are the model's parameters. The outer optimizer updates the slow
weights φ, with φ − θ as its gradient. `outer` works with any mix, and `diloco` shares the helpers below it.
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from crossover_jax._base import marks
from crossover_jax._base.axes import all_axes
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.algorithm import Algorithm, identity_model, mix_after
from crossover_jax.algorithms.optimizers import (
    apply_if_finite,
    as_optimizer,
    difference,
    find_parameter_copies,
    is_track_finite_state,
    match_shapes,
)
from crossover_jax.algorithms.references import check_reference_dtype, make_reference, mix_weight_deltas
from crossover_jax.algorithms.sharing import sharing_over
from crossover_jax.backends.gpus import add_barrier, beside_gradient
from crossover_jax.exchange.intervals import Step, apply_every, is_in_period
from crossover_jax.exchange.mixing import AnyMix, as_mix, chain
from crossover_jax.exchange.packing import Leaves, select_sent_leaves


class OuterState(NamedTuple):
    inner: PyTree
    slow: PyTree  # φ: the exchanged parameters, as the last outer step left them
    outer: PyTree


class RelativeOuterState(NamedTuple):
    inner: PyTree
    slow: PyTree
    outer: PyTree
    reference: PyTree  # like `slow`, the same on all workers


def outer(
    inner: Algorithm | optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation | None,
    mix: AnyMix,
    every: int,
    *,
    overlap: bool = False,
    relative: bool = False,
    reference_dtype: DTypeLike | None = None,
) -> Algorithm:
    """Create an algorithm that takes an outer optimizer's step and mixes with peers after every `every` inner steps.

    The outer step is φ <- W(φ + u(φ − θ)), θ <- φ.

    θ are the parameters, φ those after the last outer step. The outer optimizer takes φ − θ as its gradient and gives
    the update u; for `None`, u = θ − φ, so φ <- W θ. Nothing is sent between two outer steps.

    With `overlap` the outer step is φ <- W φ + u(φ − θ). Its exchange needs only values from before the inner steps, so
    it can overlap with all of them (see `period`). Changes by the exchange never enter φ − θ, nor the momentum.

    `average()` with `optax.sgd(η, momentum=μ, nesterov=True)` is DiLoCo in exact arithmetic if all φ start equal, since
    this u is linear. Adam, clipping and signs are not linear, and differ. With `crossover(n)` one model is sent per
    period. Outer momentum multiplies steps by 1 / (1 − μ), so compare different μ at the same η / (1 − μ).

    With gossip, the workers' mean moves as in DiLoCo; in int8, an outer step sends about twice the bytes of the default
    `diloco`. `overlap` mixes parameters that are `every` steps old, which can cost accuracy. With a `stream` table and
    `every=1`, each segment takes its outer step when it is sent, which spreads the bytes over the steps.

    Args:
      inner: an optimizer, or an algorithm with its own exchanges, as `allreduce_sgd(optimizer, "fast")` inside a group.
      outer_optimizer: any optimizer of optax, which gets the pseudo-gradient φ − θ. None: only an exchange.
      mix: the exchange; its step is the number of earlier outer steps. Leaves that it does not send take no outer step.
      every: the number of inner steps per outer step.
      overlap: mix φ from before the inner steps, so that the exchange need not wait for them.
      relative: send deltas from the initial weights, as in `crossover_sgd`: the same in exact arithmetic, but
        quantization rounds them more finely. The initial weights must be the same on all workers.
      reference_dtype: with `relative`, the dtype in which the initial weights are kept; by default their own.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes. `state.slow` is φ, with the shapes of the leaves that are sent.

    Step 0 takes φ from the parameters that it gets. Later, and with `overlap` inside a `period`, put new weights into
    the state by `load_weights`.
    If an outer step is not finite, the worker skips it and continues from φ. Raises `ValueError` for `every` below 1
    and if `inner` is push-sum; `init` raises it if `mix` sends no leaf.
    Reference: Douillard et al., DiLoCo, arXiv:2311.08105, Algorithm 1.

    >>> import crossover_jax as cj
    >>> algorithm, x = cj.outer(optax.sgd(1.0), optax.sgd(0.5), cj.average(), every=2), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> for t in range(2):
    ...     x, state = update(grads, state, x, t)
    >>> x.tolist()
    [-1.5, -1.5, -1.5, -1.5]
    """
    at_least(1, every=every)
    check_reference_dtype(reference_dtype, relative=relative)
    inner_algorithm, mix = as_inner(inner), as_mix(mix)
    outer_optimizer = as_optimizer(optax.sgd(1.0) if outer_optimizer is None else outer_optimizer, "outer_optimizer")
    has_marks = marks.ARE_NEEDED.get()

    def init(params):
        slow = init_slow_weights(inner, params, mix.leaves)
        state = OuterState(inner_algorithm.init(params), slow, outer_optimizer.init(slow))
        if relative:
            return RelativeOuterState(*state, make_reference(slow, reference_dtype))
        return state

    def exchange(slow, reference, count):
        if relative:
            return mix_weight_deltas(mix, slow, reference, count)
        return mix(slow, count), None

    def outer_step(carried, count):
        """Apply the outer optimizer and mix with peers. `count` is the number of earlier outer steps."""
        fast, slow, state, reference = carried
        sent = slow
        if has_marks:
            reference = marks.require_equal(reference, all_axes(mix.axis))
        if overlap:
            fast, slow = add_barrier((fast, slow))
        pseudo_gradient = jax.tree.map(lambda x, y: difference(x, y).astype(x.dtype), slow, fast)
        updates, new_state = outer_optimizer.update(pseudo_gradient, state, slow)
        if overlap:
            mixed, reference = beside_gradient(partial(exchange, count=count), sent, reference, updates=updates)
            stepped, new_state = apply_if_finite(slow, updates, new_state, state, onto=mixed)
        else:
            stepped, new_state = apply_if_finite(slow, updates, new_state, state)
            stepped, reference = exchange(stepped, reference, count)
        if mix.stays is None:  # the mix sends every element; a streamed mix sends only some
            return stepped, stepped, new_state, reference
        is_unsent = mix.stays(slow, count)
        fast = _keep_unsent(is_unsent, fast, stepped)
        slow = _keep_unsent(is_unsent, slow, stepped)
        return fast, slow, _keep_unsent_momenta(is_unsent, state, new_state), reference

    def update(grads, state, params, step, **extra):
        # The trainer's loop replaces no parameters. A `period` sends φ before its loop, which so must not write to it.
        if has_marks and not (overlap and is_in_period(step)):
            state = state._replace(slow=begin_from(select_sent_leaves(params, mix.leaves), state.slow, step))
        params, stepped = inner_algorithm.update(grads, state.inner, params, step, **extra)
        carried = (
            select_sent_leaves(params, mix.leaves),
            state.slow,
            state.outer,
            state.reference if relative else None,
        )
        fast, slow, outer_state, reference = apply_every(every, step, outer_step, carried, mix.axis)
        params = jax.tree.map(lambda x, y: x if y is None else y, params, fast)
        if relative:
            reference = marks.mark_successors(reference, state.reference) if has_marks else reference
            return params, RelativeOuterState(stepped, slow, outer_state, reference)
        return params, OuterState(stepped, slow, outer_state)

    return Algorithm(init, update)


def as_inner(inner: Algorithm | optax.GradientTransformation) -> Algorithm:
    """Return the inner optimizer as an `Algorithm`. Raises `ValueError` for push-sum."""
    algorithm = (
        inner if isinstance(inner, Algorithm) else mix_after(sharing_over(as_optimizer(inner, "inner"), ()), chain())
    )
    if algorithm.model is not identity_model:
        raise ValueError("`inner` must train its parameters as they are, but push-sum trains x / w: use `mix_after`.")
    return algorithm


def init_slow_weights(inner: Algorithm | optax.GradientTransformation, params: PyTree, leaves: Leaves) -> PyTree:
    """Copy the exchanged parameters as initial slow weights. Raises `ValueError` if `inner` keeps its own copy."""
    # φ needs its own buffer: a loop that donates parameters and state would donate a shared one twice.
    slow = jax.tree.map(jnp.copy, select_sent_leaves(params, leaves))
    if isinstance(inner, Algorithm) and (kept := find_parameter_copies(inner, params)):
        raise ValueError(
            f"`inner` must keep no parameters of its own, which would take no outer step, but {kept[0]!r} of its "
            "state begins as the parameters: put float32 masters around `outer`, or take another optimizer."
        )
    return slow


def begin_from(params: PyTree, slow: PyTree, step: Step) -> PyTree:
    """Return the slow weights, or at step 0 the parameters, which a loop may have replaced since `init`."""
    return jax.tree.map(lambda x, y: jnp.where((step == 0) & ~jnp.isnan(x), jnp.asarray(x, y.dtype), y), params, slow)


def _keep_unsent(stays: PyTree, old: PyTree, new: PyTree) -> PyTree:
    """Take `old` for the elements that this exchange does not send, and `new` for the others."""
    return jax.tree.map(jnp.where, stays, old, new)


def _keep_unsent_momenta(stays: PyTree, old: PyTree, new: PyTree) -> PyTree:
    """Return the new optimizer state, with the old momenta of elements that take no outer step."""
    is_momentum = match_shapes(stays)
    return jax.tree.map(
        lambda x, y: _keep_unsent(stays, x, y) if is_momentum(x) else y,
        old,
        new,
        is_leaf=lambda x: is_track_finite_state(x) or is_momentum(x),
    )
