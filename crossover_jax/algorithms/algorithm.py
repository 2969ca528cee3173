"""Defines `Algorithm`, which combines an optax optimizer with communication between workers.

A mix is a function `(params, step) -> params` that averages a worker's parameters with those of its peers. Start at
`mix_after`, which mixes after each optimizer step. `mix_during`, `mix_with_momentum` and `mix_relative` are its
variants, and `as_optax` turns an algorithm back into an optax optimizer.

In formulas, x are the parameters, u is the optimizer's update, and W is the mixing matrix. Calls to `marks` declare the
state that `per_worker` must keep equal on all workers, even if the user's loop resets or restores one worker.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from crossover_jax._base import marks
from crossover_jax._base.axes import all_axes, mark, set_temporarily
from crossover_jax._base.checks import at_least, warn_caller
from crossover_jax._base.leaves import PyTree, contains_node, drop_static_leaves, is_none, is_own_gradient, travels
from crossover_jax.algorithms.optimizers import (
    CountedState,
    apply_if_finite,
    as_optimizer,
    count_step,
    difference,
    invalidate_cached_loss,
    is_finite_update,
    is_track_finite_state,
    make_checked_init,
    match_class_names,
    match_shapes,
    select_state,
    watch_updates,
)
from crossover_jax.algorithms.pinning import pin_inputs, pin_shardings
from crossover_jax.algorithms.references import (
    cast_like_reference,
    check_reference_dtype,
    make_reference,
    mix_weight_deltas,
)
from crossover_jax.algorithms.sending_ahead import AheadState, mix_ahead, with_last_update
from crossover_jax.algorithms.sharing import sharing_beside
from crossover_jax.algorithms.wrappers import SECOND_MOMENT_NAMES, check_not_skipped
from crossover_jax.backends.cpu_hosts import InTurn
from crossover_jax.backends.gpus import add_barrier, beside_gradient, finish_together, pin_layouts
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.mixing import AnyMix, Mix, as_mix, average, every
from crossover_jax.exchange.packing import select_sent_leaves

Optimizer = optax.GradientTransformation
CANNOT_OVERLAP = (
    "`mix` compiles to a conditional, so `{}` hides nothing of it: mix after the step, or use a mix without one "
    "(`by_size`, and a pool whose size divides the number of segments; not `every`)."
)


def identity_model(params: PyTree, state: PyTree) -> PyTree:
    """Return the parameters unchanged. This is the default `Algorithm.model`."""
    del state
    return params


class Algorithm(NamedTuple("Functions", [("init", Callable), ("update", Callable), ("model", Callable)])):
    """A training algorithm as pure functions on the values of one worker.

    `init(params) -> state` makes the state, which contains the optimizer's. `update` runs optimizer and communication:
    `update(grads, state, params, step, **extra) -> (params, state)`; `extra` goes to the optimizer (a loss, say).
    `model(params, state) -> params` is what loss and evaluation see: the identity, but push-sum divides by its weights.

    A worker whose update is not finite keeps its old parameters and exchanges those. So no message contains bad values,
    and the sum over workers is kept; in an algorithm of your own, `apply_if_finite` does this.

    The fields `init` and `update` wrap the functions that you pass, here or to `_replace`, so that yours see only what
    is trained. In `init`, values in Equinox modules that are not arrays become None. In `update`, a parameter without a
    gradient (None) is left out: it stays as it is, and so does what the state keeps for it. The wrapper also makes line
    searches evaluate their loss anew after the exchange, and raises `ValueError` if it gets no step.

    >>> descent = Algorithm(lambda params: (), lambda grads, state, params, step: (params - 0.5 * grads, state))
    >>> descent.update(jnp.ones(1), (), jnp.zeros(1), 0)
    (Array([-0.5], dtype=float32), ())
    """

    __slots__ = ()

    def __new__(cls, init: Callable, update: Callable, model: Callable = identity_model) -> "Algorithm":
        # Functions that come from another `Algorithm`, as in a copy, are already wrapped.
        if not isinstance(init, _SkipConstants):
            init = _SkipConstants(init)
        if not (isinstance(update, _SkipFrozenLeaves) and update.init is init):
            update = _SkipFrozenLeaves(update, init)
        return super().__new__(cls, init, update, model)

    @classmethod
    def _make(cls, iterable: Iterable[Callable]) -> "Algorithm":
        """Build an algorithm through the constructor, which a named tuple's `_replace` would otherwise bypass."""
        return cls(*iterable)


class _SkipConstants:
    """An `init` that gets None for the values in Equinox modules that are not arrays."""

    __name__ = "init"  # transformations of JAX ask a function for its name

    def __init__(self, init: Callable) -> None:
        self.init = init

    def __call__(self, params: PyTree) -> PyTree:
        return self.init(drop_static_leaves(params))


class _SkipFrozenLeaves:
    """An `update` that gets only the parameters that have a gradient, and only their part of the state."""

    __name__ = "update"

    def __init__(self, update: Callable, init: Callable) -> None:
        self.update = update
        self.init = init

    def __call__(
        self, grads: PyTree, state: PyTree, params: PyTree = None, step: Step | None = None, **extra: Any
    ) -> tuple[PyTree, PyTree]:
        if step is None:
            raise ValueError(
                "`step` must be given, the number of steps before, got None: where an optimizer is expected put "
                "`as_optax(algorithm)`, which counts."
            )
        is_lookahead = isinstance(params, optax.LookaheadParams)  # two trees of parameters for one of gradients
        if contains_node(grads, is_none) and not is_lookahead:
            params, state = self._update_trained(grads, state, params, step, extra)
        else:
            params, state = self.update(grads, state, params, step, **extra)
        return params, invalidate_cached_loss(state)

    def _update_trained(
        self, grads: PyTree, state: PyTree, params: PyTree, step: Step, extra: dict[str, Any]
    ) -> tuple[PyTree, PyTree]:
        """Update the parameters that have a gradient, and merge them and their state back with the frozen ones."""
        grads = jax.tree.map(  # a single None may replace the gradients of a whole layer
            lambda g, x: jax.tree.map(lambda _: None, x) if g is None else g, grads, params, is_leaf=is_none
        )
        trained = _drop_frozen(params, grads)
        # The state may also cover frozen parameters. Select the leaves of the trained ones by their paths.
        state_by_path = dict(jax.tree.leaves_with_path(state))
        trained_state = jax.tree.map_with_path(
            lambda path, _: state_by_path.get(path), jax.eval_shape(self.init, trained)
        )
        trained, trained_state = self.update(grads, trained_state, trained, step, **extra)
        state_by_path.update(jax.tree.leaves_with_path(trained_state))
        params = jax.tree.map(lambda new, old: old if new is None else new, trained, params, is_leaf=is_none)
        return params, jax.tree.map_with_path(lambda path, _: state_by_path[path], state)


def _drop_frozen(params: PyTree, grads: PyTree) -> PyTree:
    """Return the parameters with None wherever the gradient is None."""
    return jax.tree.map(lambda g, x: None if g is None else x, grads, params, is_leaf=is_none)


def mix_after(optimizer: Optimizer, mix: AnyMix) -> Algorithm:
    """Create an algorithm that applies the optimizer's update, then mixes parameters with peers: x <- W(x + u).

    This is "adapt then combine", the order of Crossover-SGD and SGP.

    Args:
      optimizer: any optimizer of optax.
      mix: the exchange, as `crossover(8)`, or any function `(params, step) -> params`.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes.

    `init` raises `ValueError` for an optimizer that moves parameters of its own (`optax.contrib.schedule_free`): only x
    is sent, so the workers' own parameters would drift apart. Use `mix_with_momentum` there.

    >>> import crossover_jax as cj
    >>> algorithm, x = cj.mix_after(optax.sgd(1.0), cj.average()), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> x, state = update(grads, state, x, 0)
    >>> x.tolist()
    [-1.5, -1.5, -1.5, -1.5]
    """
    optimizer, mix = as_optimizer(optimizer), as_mix(mix)
    optimizer = sharing_beside(optimizer, mix)

    def update(grads, state, params, step, **extra):
        updates, new_state = optimizer.update(grads, state, params, **extra)
        params, state = apply_if_finite(params, updates, new_state, state)
        return mix(params, step), state

    return Algorithm(make_checked_init(optimizer), update)


def mix_during(optimizer: Optimizer, mix: AnyMix, *, ahead: bool = False) -> Algorithm:
    """Create an algorithm that mixes parameters with peers while the gradient is computed: x <- W x + u.

    The exchange needs no result of this step, so it overlaps with compute. Use `crossover_sgd(..., overlap=True)`
    unless you have a mix of your own.

    The price is disagreement: under gradient noise, with one peer and a share of ½, its mean square is about twice that
    of `mix_after`. An optimizer's bounds, as of `optax.keep_params_nonnegative`, do not hold, because its update is
    added to other values than it sees. Warns if the mix compiles to a conditional, which cannot overlap with anything.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      mix: the exchange, as `crossover(8)`, or any function `(params, step) -> params`.
      ahead: send y, the parameters plus a prediction of this step's update: x <- x + u + (W y − y). With momentum that
        removes most of the added disagreement, and without it the prediction vanishes. The state keeps the previous
        update in bfloat16, and has the optimizer's own as `state.optimizer`.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes.

    >>> import crossover_jax as cj
    >>> algorithm, x = cj.mix_during(optax.sgd(1.0), cj.average()), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> x, state = update(grads, state, x, 0)
    >>> x.tolist()
    [0.0, -1.0, -2.0, -3.0]
    """
    optimizer, mix = as_optimizer(optimizer), as_mix(mix)
    optimizer = sharing_beside(optimizer, mix)
    if not mix.can_overlap:
        warn_caller(CANNOT_OVERLAP.format("mix_during"))
    if ahead:
        optimizer = with_last_update(optimizer, mix.leaves)

    def update(grads, state, params, step, **extra):
        if ahead:
            return _update_with_prediction(mix, optimizer, grads, state, params, step, extra=extra)
        return _update_with_overlap(mix, lambda x: [mix(x, step)], optimizer, grads, state, params, extra=extra)

    return Algorithm(make_checked_init(optimizer), update)


def _update_with_overlap(
    mix: Mix,
    exchange: Callable,
    optimizer: optax.GradientTransformationExtraArgs,
    grads: PyTree,
    state: PyTree,
    params: PyTree,
    *others: PyTree,
    extra: dict[str, Any],
) -> tuple[PyTree, ...]:
    """Take an optimizer step while `exchange(params, *others)` runs, and add the update to its first result.

    Returns the parameters, the optimizer's state, and the other results.
    """
    grads, unmixed = add_barrier((pin_layouts(grads), params))
    updates, new_state = optimizer.update(grads, state, unmixed, **extra)
    # The check is not of the mixed parameters, since it would wait for the exchange.
    is_finite = is_finite_update(unmixed, updates, ())
    updates, state = finish_together(updates, select_state(is_finite, new_state, state))
    # The barrier in `beside_gradient` would take a sharding from either side, so both are pinned.
    sent = mix.leaves, mix.specs, mix.axis
    mixed, *other_results = beside_gradient(
        lambda trees: exchange(*pin_shardings(trees, *sent)), pin_inputs([params, *others], *sent), updates=updates
    )
    return select_state(is_finite, optax.apply_updates(mixed, updates), mixed), state, *other_results


def _update_with_prediction(
    mix: Mix,
    optimizer: optax.GradientTransformationExtraArgs,
    grads: PyTree,
    state: AheadState,
    params: PyTree,
    step: Step,
    *,
    reference: PyTree = None,
    extra: dict[str, Any],
) -> tuple[PyTree, ...]:
    """Take an overlapped step whose messages include a predicted update. The optimizer is from `with_last_update`."""
    last_update, correlation = state.last_update, add_barrier(state.correlation)

    def exchange(params: PyTree, last_update: PyTree, reference: PyTree) -> list[PyTree]:
        return [mix_ahead(mix, params, last_update, correlation, step, reference)]

    state = add_barrier(state)._replace(last_update=last_update)  # XLA would copy that for a second barrier
    return _update_with_overlap(mix, exchange, optimizer, grads, state, params, last_update, reference, extra=extra)


def mix_with_momentum(optimizer: Optimizer, mix: AnyMix, momentum_mix: AnyMix | None = None) -> Algorithm:
    """Create an algorithm that mixes parameters and momentum after each update: x <- W(x + u), m <- V m.

    It sends two models, and with Adam three.

    Everything that the optimizer keeps in the shape of the parameters is mixed too, by `momentum_mix` or else by `mix`.
    Workers that share their momentum disagree less, because the memory in their own momentum drives them apart.
    Inside `optax.masked` or `optax.multi_transform`, this is the momentum of the parameters that the optimizer trains.
    The previous gradient, which `gossip_adamw` also keeps, belongs to one worker and is not mixed.
    With `gossip(..., wire="bfloat16")`, parameters and momentum together take the bytes of one float32 model. `init`
    raises `ValueError` if the optimizer keeps nothing of that shape.

    >>> from crossover_jax import average
    >>> algorithm = mix_with_momentum(optax.sgd(1.0, momentum=0.5), average())
    >>> x, grads = jnp.zeros(4), jnp.arange(4.0)
    >>> state = jax.vmap(algorithm.init)(x)
    >>> x, state = jax.vmap(algorithm.update, in_axes=(0, 0, 0, None), axis_name="worker")(grads, state, x, 0)
    >>> x.tolist(), state[0].trace.tolist()
    ([-1.5, -1.5, -1.5, -1.5], [1.5, 1.5, 1.5, 1.5])
    """
    optimizer, mix = as_optimizer(optimizer), as_mix(mix)
    optimizer = sharing_beside(optimizer, mix)
    momentum_mix = mix if momentum_mix is None else as_mix(momentum_mix)

    def init(params):
        state = optimizer.init(params)
        if not find_momenta(state, params):
            raise ValueError(
                "`optimizer` must keep momentum in the shape of the parameters that it trains, this one keeps none: "
                "use `mix_after`."
            )
        coarse = set(momentum_mix.wires) - {None, "float32", "bfloat16"}
        second_moments = (optax.tree.get_all_with_path(state, name) for name in SECOND_MOMENT_NAMES)
        if coarse and (any(second_moments) or contains_node(state, match_class_names("ScaleByAdanState"))):
            raise ValueError(
                f"`momentum_mix` must keep the optimizer's small second moments, but {coarse.pop()!r} rounds them to "
                'zero, and steps would explode: pass `crossover(n, wire="bfloat16")` for it.'
            )
        return state

    def update(grads, state, params, step, **extra):
        updates, new_state = optimizer.update(grads, state, params, **extra)
        params, state = apply_if_finite(params, updates, new_state, state, sent=find_momenta(new_state, params))
        in_turn = InTurn(not (mix.can_overlap and momentum_mix.can_overlap))
        state = _map_momenta(lambda x: in_turn(momentum_mix, x, step), state, params)
        return in_turn(mix, params, step), state

    return Algorithm(init, update)


def find_momenta(state: PyTree, params: PyTree) -> list[PyTree]:
    """Return the subtrees of an optimizer's state that have the shapes of the parameters."""
    momenta = []
    _map_momenta(momenta.append, state, params)
    return momenta


def _map_momenta(function: Callable[[PyTree], PyTree], state: PyTree, params: PyTree) -> PyTree:
    """Apply `function` to each subtree of an optimizer's state that has the shapes of the parameters."""
    is_momentum = match_shapes(params)

    # A worker's previous gradient and its count of skipped updates are never mixed, even if their shapes match.
    def is_leaf(node: PyTree) -> bool:
        return is_own_gradient(node) or is_track_finite_state(node) or is_momentum(node)

    return jax.tree.map(lambda x: function(x) if is_momentum(x) else x, state, is_leaf=is_leaf)


class RelativeState(NamedTuple):
    optimizer: PyTree
    reference: PyTree  # like the parameters, the same on all workers


def mix_relative(
    optimizer: Optimizer,
    mix: AnyMix,
    renew_every: int | None = None,
    *,
    overlap: bool = False,
    ahead: bool = False,
    reference_dtype: DTypeLike | None = None,
) -> Algorithm:
    """Create an algorithm that sends weight deltas from a shared reference r, instead of whole weights.

    It steps x <- x + u, then mixes x <- x + (W d − d), d = x − r. Use `crossover_sgd(..., relative=True)` unless you
    have a mix of your own or need `renew_every`.

    In exact arithmetic this is `mix_after`; with `overlap` it is `mix_during`. Quantization rounds relative to the
    largest of 256 values. Here these are distances to r, not whole parameters, so the workers can agree more closely.
    r is the initial weights, which must be the same on all workers. If `mix` is `average(wire=...)`, r also moves by
    its mean at every step, and d is little more than one update.

    r does not move if that `average` is wrapped in `chain`, `every` or `repeat`. If workers begin with different
    references, exchanges still keep their sum, but they agree only after `renew_every` has reset r.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      mix: the exchange, as `crossover(8)`, or any function `(params, step) -> params`.
      renew_every: after so many steps an all-reduce, which no compute hides, sets r to the workers' average. None: no
        renewals and no all-reduce. That suits fine-tuning, where weights stay near the first ones.
      overlap: send while the gradient is computed, as `mix_during` does.
      ahead: with `overlap`, add a prediction of the update to what is sent, as in `mix_during`.
      reference_dtype: keeps r in a narrower dtype. Nothing is lost if the initial weights came in that dtype;
        otherwise the deltas also hold what its rounding left out.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes. `state.reference` is r, with the shapes of the parameters.

    Raises `ValueError` for `renew_every` below 1, and for a `reference_dtype` that is not floating-point. If parameters
    are narrower than float32, their deltas are sent as float32, or in the wire's dtype. If a loop resets or
    restores one worker's state, `per_worker` averages the workers' r.

    >>> import crossover_jax as cj
    >>> algorithm, x = cj.mix_relative(optax.sgd(1.0), cj.average(), renew_every=1), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> x, state = update(grads, state, x, 0)
    >>> x.tolist(), state.reference.tolist()
    ([-1.5, -1.5, -1.5, -1.5], [-1.5, -1.5, -1.5, -1.5])
    """
    if renew_every is not None:
        at_least(1, renew_every=renew_every)
    check_reference_dtype(reference_dtype)
    optimizer, mix = as_optimizer(optimizer), as_mix(mix)
    optimizer = sharing_beside(optimizer, mix)
    if overlap and not mix.can_overlap:
        warn_caller(CANNOT_OVERLAP.format("overlap"))
    if ahead and (not overlap or mix.with_mean is not None):
        raise ValueError(
            "`ahead` needs `overlap`, and cannot be combined with an `average` with a wire, got True: pass "
            "`overlap=True` and a mix that gossips, as `crossover(8)`."
        )
    if ahead:
        optimizer = with_last_update(optimizer, mix.leaves)
    init_optimizer, mean = make_checked_init(optimizer), average(mix.axis, leaves=mix.leaves, specs=mix.specs)
    mix_deltas = functools.partial(mix_weight_deltas, mix)
    has_marks = marks.ARE_NEEDED.get()

    def renew_reference(pair, step):
        params, reference = pair
        return params, cast_like_reference(mean(params, step), reference)

    def init(params):
        # A renewal replaces the whole reference. Without renewals, only the exchanged leaves need one.
        kept = select_sent_leaves(params, mix.leaves) if renew_every is None else params
        return RelativeState(init_optimizer(params), make_reference(kept, reference_dtype))

    def update(grads, state, params, step, **extra):
        if has_marks:
            state = state._replace(reference=marks.require_equal(state.reference, all_axes(mix.axis)))
        if ahead:
            reference = state.reference
            params, optimizer_state = _update_with_prediction(
                mix, optimizer, grads, state.optimizer, params, step, reference=reference, extra=extra
            )
        elif overlap:
            exchange = functools.partial(mix_deltas, step=step)
            params, optimizer_state, reference = _update_with_overlap(
                mix, exchange, optimizer, grads, state.optimizer, params, state.reference, extra=extra
            )
        else:
            updates, optimizer_state = optimizer.update(grads, state.optimizer, params, **extra)
            params, optimizer_state = apply_if_finite(params, updates, optimizer_state, state.optimizer)
            params, reference = mix_deltas(params, state.reference, step)
        if renew_every is not None:
            _, reference = every(renew_every, Mix(renew_reference, mix.axis))((params, reference), step)
        return params, RelativeState(
            optimizer_state, marks.mark_successors(reference, state.reference) if has_marks else reference
        )

    return Algorithm(init, update)


def as_optax(algorithm: Algorithm) -> optax.GradientTransformationExtraArgs:
    """Wrap an algorithm as an optax optimizer for an unchanged training loop: updates are `new − old parameters`.

    Its updates contain the exchange: scaling, clipping or averaging them undoes it, and `per_worker` refuses that. Put
    clipping, schedules and weight decay into the optimizer that the algorithm is made of. Only projections may follow.

    The loop must run once per worker: wrap its step in `per_worker`, or in your own `shard_map` or `vmap` with a named
    axis. Updates have the dtypes of the parameters. Adding them gives the parameters of `algorithm.update`, up to the
    rounding of the larger of old and new.

    The optimizer's state counts the steps. A loop may restore or reset one worker's state, so all workers take the
    highest count. `per_worker` pays that all-reduce of one integer only in a step that can make counts differ, and for
    a state that no step has returned. Inside your own `jit` or `shard_map`, every step pays it, unless you pass one
    step that all workers share, `update(..., step=step)`; your own `vmap` over an axis not named "worker" needs that.
    If the loop gives worker i its old parameters back after an exchange, the average over workers moves by
    (x_i − Σ_j W[i, j] x_j) / n, a share of the workers' disagreement.

    Put wrappers that skip updates on a condition (`optax.apply_if_finite`) around the optimizer inside the algorithm. A
    worker that skips `as_optax` sends nothing, and all others would wait forever; `per_worker` refuses such a step.
    If a worker's updates are not finite for 17 to 32 steps in a row, its parameters become NaN, as in a plain loop.

    Args:
      algorithm: an optimizer with its exchange, as `crossover_sgd(optax.adam(1e-3), 8)`.

    Returns:
      An optax optimizer for one worker: `update(grads, state, params)` gives `(updates, state)`, and the updates have
      the shapes of `params`. `state.algorithm` is the algorithm's state.

    Raises `ValueError` for push-sum, whose loop needs `algorithm.model`, and for an `update` without parameters.

    >>> import crossover_jax as cj
    >>> tx, x = cj.as_optax(cj.mix_after(optax.sgd(1.0), cj.average())), jnp.zeros(())
    >>> def train_step(state, grads):
    ...     x, opt_state = state
    ...     updates, opt_state = tx.update(grads, opt_state, x)
    ...     return optax.apply_updates(x, updates), opt_state
    >>> x, opt_state = cj.per_worker(train_step, 4)(cj.copies((x, tx.init(x)), 4), jnp.arange(4.0))
    >>> x.tolist()
    [-1.5, -1.5, -1.5, -1.5]
    """
    if not isinstance(algorithm, Algorithm):
        got = type(algorithm).__name__
        raise ValueError(f"`algorithm` must be one that exchanges, as `crossover_sgd(optimizer, n)`, got {got}.")
    if algorithm.model is not identity_model:
        raise ValueError("`algorithm` must train its parameters as they are: push-sum needs its `model` in the loss.")

    def init(params):
        return CountedState(algorithm.init(params), jnp.zeros((), jnp.int32))

    def update(updates, state, params=None, *, step=None, **extra):
        if params is None:
            raise ValueError("`params` must be passed to `update`, as `tx.update(grads, state, params)`, got None.")
        check_not_skipped()
        uses_own_count = step is None
        step = marks.max_over_workers(state.count) if step is None else step
        always_compares = uses_own_count and marks.ARE_NEEDED.get()
        with set_temporarily(marks.ALWAYS_COMPARES, always_compares), watch_updates() as are_finite:
            new_params, algorithm_state = algorithm.update(updates, state.algorithm, params, step, **extra)
        steps = jnp.maximum(marks.as_steps(state.count), jnp.asarray(step, jnp.int32))
        count, is_stuck = count_step(state.count, steps, are_finite)
        if uses_own_count:
            count = marks.mark_successors(count, state.count)
        if contains_node(updates, is_none) and not isinstance(params, optax.LookaheadParams):
            new_params, params = _drop_frozen(new_params, updates), _drop_frozen(params, updates)
        new_params = jax.tree.map(lambda x: jnp.where(is_stuck, jnp.nan, x) if travels(x) else x, new_params)
        return jax.tree.map(_compute_update, new_params, params), CountedState(algorithm_state, count)

    return optax.GradientTransformationExtraArgs(init, update)


def _compute_update(new: jax.Array, old: jax.Array) -> jax.Array:
    """Return the optax update that turns `old` into `new`, or zeros for a leaf that is not numeric."""
    if travels(new):
        return _subtract(new, old)
    return new - old if jnp.issubdtype(new.dtype, jnp.integer) else jnp.zeros_like(new)


@mark(marks.UPDATE)
def _subtract(new: jax.Array, old: jax.Array) -> jax.Array:
    """Return `new − old`, in a named call from which `per_worker` follows the update to the parameters."""
    return difference(new, old).astype(new.dtype)
