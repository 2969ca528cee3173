"""DiLoCo: outer steps on the workers' mean pseudo-gradient, which is quantized with error feedback.

This file validates the arguments and connects the inner and outer steps. The outer step itself is in `diloco_steps`.
"""

from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from crossover_jax._base import marks
from crossover_jax._base.axes import all_axes, check_axis, must_begin_equal, same_on_all_workers
from crossover_jax._base.checks import at_least, warn_caller
from crossover_jax._base.leaves import PyTree, contains_node
from crossover_jax.algorithms import outer_optimizers
from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.algorithms.diloco_steps import OuterStep, OuterValues, StreamedOuterStep
from crossover_jax.algorithms.optimizers import as_optimizer, updates_in_some_calls
from crossover_jax.algorithms.outer_steps import OuterState, as_inner, begin_from, init_slow_weights
from crossover_jax.algorithms.pinning import pin_inputs
from crossover_jax.exchange.intervals import Step, apply_every
from crossover_jax.exchange.mixing import check_axis_and_leaves
from crossover_jax.exchange.packing import Leaves, select_sent_leaves
from crossover_jax.exchange.quantized_allreduce import Owners
from crossover_jax.exchange.wire import FEEDBACK_WIRES, SIGN_BITS, Wire, check_wire

LARGEST_DECAY = 0.95  # the largest `error_decay` for 1- and 2-bit wires; on quadratic losses, 0.97 diverges
MIN_PERIOD_RATIO = 4  # streaming overwrites `delay` of `every` inner steps, so `every / delay` should be at least this


class ErrorFeedbackState(NamedTuple):
    error: PyTree  # this worker's quantization error, shaped like the slow weights; None if none is kept


class UnfilteredFeedbackState(ErrorFeedbackState):
    """The error feedback of a run with `refuse_outliers=False`.

    `final_model` reads that setting from this type, which adds no leaf to checkpoints.
    """


def is_diloco_state(node: Any) -> bool:
    """Whether a node is the state of `diloco`, whose `outer` is `(ErrorFeedbackState, the outer optimizer's state)`."""
    return isinstance(node, OuterState) and contains_node(node.outer, lambda part: isinstance(part, ErrorFeedbackState))


def describe_unstable_feedback(name: str, error_decay: float, wire: str | None) -> str | None:
    """Return a message if error feedback would diverge with this decay and wire, else None. It cites `name`."""
    if wire not in SIGN_BITS or error_decay <= LARGEST_DECAY:
        return None
    return (
        f"`{name}` must be at most {LARGEST_DECAY} with the wire {wire}, got {error_decay}: workers learn again what "
        "was not sent, so the error grows and training diverges. Take 0.9, or the wire int4."
    )


def diloco(
    inner: Algorithm | optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation | None = None,
    every: int = 20,
    *,
    stream: bool = False,
    delay: int = 2,
    wire: str | None = "int2",
    error_decay: float = 0.9,
    refuse_outliers: bool = True,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> Algorithm:
    """Create DiLoCo: workers train locally for `every` steps, then an outer optimizer applies their mean change.

    The outer step is φ <- φ + u(mean(φ − θ)), θ <- φ.

    θ are a worker's parameters, φ those after the last outer step, and u is the outer optimizer's update. All workers
    must begin with the same parameters. They all decode the same mean, so φ has the same bits on all of them.
    In the papers' terms, a change φ − θ is a pseudo-gradient, and a segment is a fragment (docs/diloco.md).

    Each of n workers owns 1/n of the values. It receives that shard of every worker's pseudo-gradient, and sends the
    shard's mean to all. So it sends 2 (n − 1)/n quantized models per outer step. The state has φ, the outer optimizer's
    state, and with error feedback or `stream` one more model.

    With `stream`, each of `every` segments has a part of every leaf. The change of segment t mod `every` is taken after
    step t, and its outer step overwrites that segment of θ after step t + `delay`. So a step has one all-to-all and one
    all-gather, which need nothing of its gradient. Workers never agree: end with `final_model`; φ is `state.slow`.
    If `inner` updates only in some calls, as `optax.MultiSteps` does, nothing is overwritten: a segment of θ restarts
    from φ when it leaves, and then takes the step that φ takes. `every` and `delay` count calls.

    Step 0 takes φ from the parameters that it gets. Later, put new weights into the state by `load_weights`. A clamp or
    a mask inside the step is part of a worker's change. If a loop undoes, resets or restores the state of some workers,
    `per_worker` averages φ and the outer optimizer's state over all. In your own `shard_map` or `vmap`, `as_optax` does
    so, unless it is given `step=`. Inside your own `jit`, `per_worker` sees only what happens in the step.

    Streaming sends more bytes than the blocking form, because small segments need more quantization scales. Resetting
    an outlier to φ does not repair the state of its inner optimizer.

    Args:
      inner: an optimizer, or an algorithm with its own exchanges, as `allreduce_sgd(optimizer, "fast")` inside a group.
      outer_optimizer: any optimizer of optax, with `stream` an elementwise one. None:
        `optax.sgd(1.0, momentum=0.5, nesterov=True)`.
      every: the number of inner steps per outer step.
      stream: one segment takes its outer step in each step, instead of all in the last one.
      delay: with `stream`, the steps whose work on a segment is overwritten. 2 hides both collectives behind the
        gradient, 1 only the all-to-all, and 0 neither. More hides no more. A single worker has no delay. A warning
        says if it is above a quarter of `every`.
      wire: "int1" sends signs, and "int2" also chooses one of two magnitudes, which up to 256 values of a leaf share.
        The other wires are those of `gossip`. None: no quantization.
      error_decay: what quantization leaves out is added to the next change, times this. 0: no error feedback.
        Above 0.95, "int1" and "int2" would diverge, so `update` raises `ValueError`.
      refuse_outliers: scale a change down if it is far above both the other workers' and the earlier ones. Leave it out
        of the mean if it is also over four times the weights' norm, or not finite; docs/design.md has the bounds.
        False: all changes count whole, also in `final_model`; no norms are sent, and what is not finite counts as zero.
      axis: the axis along which to average; by default all workers, also on two levels.
      leaves: a predicate on names that chooses what is sent. Other leaves take no outer step.
      specs: how parameters are sharded within a worker, as in `gossip`.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes. `state.slow` is φ, with the shapes of the leaves that are sent.

    All workers skip an outer step that is not finite. Raises `ValueError` for an unknown wire, an `error_decay` outside
    of 0 to 1, and a `delay` that is not below `every`; `init` raises it for an outer optimizer that draws random
    numbers, or with `stream` is not elementwise.
    References: Douillard et al., DiLoCo, arXiv:2311.08105, and Streaming DiLoCo, arXiv:2501.18512; Thérien et al.,
    MuLoCo, arXiv:2505.23725.

    >>> import crossover_jax as cj, jax.numpy as jnp
    >>> algorithm, x = cj.diloco(optax.sgd(1.0), optax.sgd(0.5), every=2), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> for t in range(2):
    ...     x, state = update(grads, state, x, t)
    >>> x.tolist()
    [-1.5, -1.5, -1.5, -1.5]
    """
    check_wire(wire, FEEDBACK_WIRES)
    at_least(1, every=every)
    at_least(0, delay=delay)
    if isinstance(outer_optimizer, int):
        raise ValueError(
            f"`outer_optimizer` must be one of optax or None, got {outer_optimizer}: leave out the number of workers, "
            f"or pass `every={outer_optimizer}` for the inner steps per outer step."
        )
    if stream and not isinstance(stream, bool | np.bool_):
        raise ValueError(
            f"`stream` must be True or False, got {stream!r}: with True, each step sends one of "
            f"`every` = {every} segments, so set that for another part of the model."
        )
    if stream and delay >= every:
        raise ValueError(
            f"`delay` must be below `every` = {every}, got {delay}: all inner steps would be overwritten. Lower it, or "
            "pass `stream=False`."
        )
    if not 0 <= error_decay <= 1:
        raise ValueError(f"`error_decay` must be from 0 to 1, got {error_decay}.")
    check_axis_and_leaves(axis, leaves)
    if outer_optimizer is None:
        outer_optimizer = optax.sgd(1.0, momentum=0.5, nesterov=True)
    optimizer, inner_algorithm = as_optimizer(outer_optimizer, "outer_optimizer"), as_inner(inner)
    has_error_buffer = stream or (wire not in (None, "float32") and error_decay > 0)
    has_marks = marks.ARE_NEEDED.get()

    def mark_shared(values: OuterValues) -> OuterValues:
        """Mark the slow weights and the outer optimizer's state as values that must be equal on all workers."""
        if not has_marks:
            return values
        slow, optimizer_state = marks.require_equal((values.slow, values.optimizer_state), all_axes(axis))
        return values._replace(slow=slow, optimizer_state=optimizer_state)

    def init(params: PyTree) -> OuterState:
        slow = init_slow_weights(inner, params, leaves)
        optimizer_state = optimizer.init(slow)
        outer_optimizers.check_deterministic(optimizer_state)
        if stream:
            outer_optimizers.check_elementwise(optimizer, slow)
        feedback_type = ErrorFeedbackState if refuse_outliers else UnfilteredFeedbackState
        feedback = feedback_type(optax.tree.zeros_like(slow) if has_error_buffer else None)
        return OuterState(inner_algorithm.init(params), slow, (feedback, optimizer_state))

    def update(grads: PyTree, state: OuterState, params: PyTree, step: Step, **extra: Any) -> tuple[PyTree, OuterState]:
        for name in all_axes(axis):
            check_axis(name)
        if problem := describe_unstable_feedback("error_decay", error_decay, wire):  # only here: such a run still opens
            raise ValueError(problem)
        if axis is None:  # with an `axis`, separate groups of workers may start from different weights
            must_begin_equal(state.slow)
        if stream:
            params, slow = pin_inputs([params, state.slow], leaves, specs, axis)
            state = state._replace(slow=slow)
        if has_marks:  # the trainer's loop replaces no parameters
            slow = begin_from(select_sent_leaves(params, leaves), state.slow, step)
            state = state._replace(slow=marks.mark_successors(slow, state.slow))
        owners = Owners(all_axes(axis), Wire(wire), specs, num_segments=every if stream else 1)
        outer_step = OuterStep(owners, optimizer, error_decay, refuse_outliers, has_history=step >= 2 * every)

        def inner_step(inner_state: PyTree) -> tuple[PyTree, PyTree]:
            return inner_algorithm.update(grads, inner_state, params, step, **extra)

        feedback, optimizer_state = state.outer
        values = OuterValues(None, state.slow, feedback.error, optimizer_state)
        if stream:
            values = mark_shared(values)
            actual_delay = delay if owners.num_workers > 1 else 0
            keeps_work = actual_delay > 0 and updates_in_some_calls(inner_step, state.inner)
            if not keeps_work and every < MIN_PERIOD_RATIO * actual_delay:
                warn_caller(
                    f"`every` should be at least {MIN_PERIOD_RATIO * delay} with `stream=True` and `delay` = {delay}, "
                    f"got {every}: {delay / every:.0%} of the inner steps are overwritten. Raise it, lower `delay`, or "
                    "pass `stream=False`."
                )
            outer_step = StreamedOuterStep(outer_step, same_on_all_workers(step), every, actual_delay, keeps_work)
            grads, params = outer_step.before_inner_step(
                grads, params, values._replace(fast=select_sent_leaves(params, leaves))
            )
        params, inner_state = inner_step(state.inner)
        values = values._replace(fast=select_sent_leaves(params, leaves))
        if stream:
            values = outer_step(values)
        else:
            values = apply_every(every, step, lambda x, _: outer_step(mark_shared(x)), values, axis)
        params = jax.tree.map(lambda x, y: x if y is None else y, params, values.fast)
        shared = values.slow, values.optimizer_state
        slow, optimizer_state = marks.mark_successors(shared, (state.slow, optimizer_state)) if has_marks else shared
        return params, OuterState(inner_state, slow, (feedback._replace(error=values.error), optimizer_state))

    return Algorithm(init, update)
