"""Outer steps on the mean of all workers' changes, which travels in a few bits with error feedback."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.axes import must_begin_equal
from crossover_jax._base.leaves import PyTree, is_key, widened
from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.algorithms.optimizers import as_optimizer
from crossover_jax.algorithms.outer_steps import outer
from crossover_jax.backends.cpu_forms import all_finite
from crossover_jax.exchange.means import mean_and_error
from crossover_jax.exchange.mixing import Mix, average
from crossover_jax.exchange.packing import Leaves
from crossover_jax.exchange.wire import FEEDBACK_WIRES, Wire, check_wire


class ErrorFeedbackState(NamedTuple):
    error: PyTree  # what this worker's messages have left out, like φ; None without error feedback


def diloco(
    inner: Algorithm | optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation | None = None,
    every: int = 20,
    *,
    wire: str | None = "int2",
    error_decay: float = 0.9,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> Algorithm:
    """Average the workers' changes after every `every` steps, then optimize: φ <- φ + u(mean(φ − θ)), θ <- φ.

    θ are a worker's parameters, φ those after the last outer step, and u is the outer optimizer's update. All workers
    must begin with the same parameters. They all decode the same mean, so φ has the same bits on all of them.

    Each of n workers owns 1/n of the values. It gets that segment of all changes, and sends its mean to all. So it
    sends 2 (n − 1)/n quantized models per outer step. The state has φ, the outer optimizer's state, and with error
    feedback one more model. An owner does not quantize its own change, and keeps the mean's error in that place.

    Args:
      inner: an optimizer, or an algorithm with its own exchanges, as `allreduce_sgd(optimizer, "fast")` inside a group.
      outer_optimizer: any optimizer of optax. None: `optax.sgd(1.0, momentum=0.5, nesterov=True)`.
      every: the number of inner steps per outer step.
      wire: "int1" sends signs, and "int2" also chooses one of two magnitudes, which up to 256 values of a leaf share.
        The other wires are those of `gossip`. None: an all-reduce without quantization.
      error_decay: what quantization leaves out is added to the next change, times this. 0: no error feedback.
      axis: the axis along which to average; by default that of the workers.
      leaves: a predicate on names that chooses what is sent. Other leaves take no outer step.
      specs: how leaves lie inside a worker of several devices, as in `gossip`.

    A change that is not finite counts as zero, and all workers skip an outer step that is not finite. Raises
    `ValueError` for an unknown wire and for an `error_decay` outside of 0 to 1; `init` raises it for an outer optimizer
    that draws random numbers.
    References: Douillard et al., DiLoCo, arXiv:2311.08105; Thérien et al., MuLoCo, arXiv:2505.23725.

    >>> algorithm = diloco(optax.sgd(1.0), optax.sgd(0.5), every=2)
    >>> x, grads = jnp.zeros(4), jnp.arange(4.0)
    >>> state = jax.vmap(algorithm.init)(x)
    >>> update = jax.vmap(algorithm.update, in_axes=(0, 0, 0, None), axis_name="worker")
    >>> for t in range(2):
    ...     x, state = update(grads, state, x, t)
    >>> x.tolist()
    [-1.5, -1.5, -1.5, -1.5]
    """
    check_wire(wire, FEEDBACK_WIRES)
    if not 0 <= error_decay <= 1:
        raise ValueError(f"`error_decay` must be from 0 to 1, got {error_decay}.")
    if outer_optimizer is None:
        outer_optimizer = optax.sgd(1.0, momentum=0.5, nesterov=True)
    on_mean = optax.chain(_average_changes(wire, error_decay, axis, specs), _deterministic(outer_optimizer))
    # The exchange is in the outer optimizer. The mix only names the axis, and the leaves that take an outer step.
    algorithm = outer(inner, on_mean, Mix(lambda tree, step: tree, axis, leaves, specs), every)

    def update(grads: PyTree, state: PyTree, params: PyTree, step: Any, **extra: Any) -> tuple[PyTree, PyTree]:
        if axis is None:  # groups may differ
            must_begin_equal(state.slow)
        return algorithm.update(grads, state, params, step, **extra)

    return algorithm._replace(update=update)


def _average_changes(
    wire: str | None, error_decay: float, axis: str | None, specs: PyTree
) -> optax.GradientTransformation:
    """Replaces one worker's change by the mean of all workers' changes."""
    has_feedback = wire not in (None, "float32") and error_decay > 0

    def init(params: PyTree) -> ErrorFeedbackState:
        return ErrorFeedbackState(optax.tree.zeros_like(params) if has_feedback else None)

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, ErrorFeedbackState]:
        del params
        values = jax.tree.map(lambda x: x.astype(widened(x.dtype)), updates)
        if has_feedback:
            values = jax.tree.map(lambda x, error: x + error_decay * error.astype(x.dtype), values, state.error)
        is_finite = all_finite(jax.tree.leaves(values))
        values = jax.tree.map(lambda x: jnp.where(is_finite, x, 0), values)
        if wire is None:
            return _cast_like(average(axis, specs=specs)(values, 0), updates), state
        mean, error = mean_and_error(values, axis, specs, Wire(wire))
        return _cast_like(mean, updates), ErrorFeedbackState(_cast_like(error, updates) if has_feedback else None)

    return optax.GradientTransformation(init, update)


def _cast_like(tree: PyTree, like: PyTree) -> PyTree:
    return jax.tree.map(lambda x, y: x.astype(y.dtype), tree, like)


def _deterministic(optimizer: optax.GradientTransformation) -> optax.GradientTransformation:
    """The optimizer, whose `init` refuses random keys: each worker has its own, and so would get its own φ."""
    optimizer = as_optimizer(optimizer)

    def init(params: PyTree) -> PyTree:
        state = optimizer.init(params)
        if any(map(is_key, jax.tree.leaves(state))):
            raise ValueError(
                "`outer_optimizer` must take the same step on all workers, but this one draws random numbers, on each "
                "worker its own: add the noise in the inner optimizer."
            )
        return state

    return optimizer._replace(init=init)
