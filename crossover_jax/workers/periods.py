"""Combines many steps into one program, in which an exchange can overlap with the steps."""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, unwrap_static_leaves, wrap_static_leaves
from crossover_jax.exchange.intervals import PeriodPosition, Step, tracing_at

OneStep = Callable[[PyTree, PyTree, Step], tuple[PyTree, PyTree]]


def period(step: OneStep, length: int) -> OneStep:
    """Combine `length` steps of one worker into one function `(state, batches, first) -> (state, outputs)`.

    `step(state, batch, t)` is the step of one worker; leaves of `batches` and `outputs` are `[length, ...]`. It gets
    t = first, first + 1, …, so learning rates, dropout keys and data are those of single steps. `first` is the number
    of earlier steps, the same on all workers: a multiple of `length`, which is not checked if `first` is traced.

    If a step exchanges every `length` steps (`outer`, `every`, `local_sgd`), no conditional is needed: the program has
    the exchange once, after the last step. With `outer(..., overlap=True)` it needs only values from before the period:
    on TPUs it starts before the loop over the steps and ends after it (docs/design.md).

    The step must pass on `t` itself: `algorithm.update(grads, state, params, t)`, or `step=t` with `as_optax`. If the
    last step differs from the others it is compiled separately, so compilation takes up to twice as long.
    Raises `ValueError` for `length` below 1, and for batches of another length.

    >>> import optax
    >>> from crossover_jax import average, outer, per_worker
    >>> algorithm = outer(optax.sgd(1.0), None, average(), every=2)
    >>> def step(state, grad, t):
    ...     return algorithm.update(grad, state[1], state[0], t), state[0]
    >>> state = jax.vmap(lambda x: (x, algorithm.init(x)))(jnp.zeros(4))
    >>> grads = jnp.stack([jnp.arange(4.0)] * 2, axis=1)
    >>> (x, _), before = per_worker(period(step, 2), 4, replicated=(2,))(state, grads, 0)
    >>> x.tolist(), before[3].tolist()
    ([-3.0, -3.0, -3.0, -3.0], [0.0, -3.0])
    """
    at_least(1, length=length)

    def run_period(state: PyTree, batches: PyTree, first: Step) -> tuple[PyTree, PyTree]:
        _check_length(batches, length)
        if isinstance(first, int) and first % length:
            raise ValueError(f"`first` must be a multiple of `length` = {length}, got {first}.")
        was_asked = False
        given, state = state, wrap_static_leaves(state)  # functions in Equinox modules are no leaves for JAX

        def run_step(is_last: bool, state: PyTree, inputs: tuple[PyTree, jax.Array]) -> tuple[PyTree, PyTree]:
            nonlocal was_asked
            batch, i = inputs
            t = first + i
            position = PeriodPosition(t, length, is_last)
            with tracing_at(position):
                state, outputs = step(unwrap_static_leaves(state), batch, t)
            was_asked |= position.was_asked
            return wrap_static_leaves((state, outputs))

        offsets = jnp.arange(length, dtype=jnp.result_type(first))
        all_inputs = (batches, offsets)
        before, last = jax.tree.map(lambda x: x[:-1], all_inputs), jax.tree.map(lambda x: x[-1], all_inputs)
        # Trace one step to learn whether it asks `is_due` for its position. If so, the last step runs after the scan.
        jax.eval_shape(partial(run_step, False), state, last)
        state, outputs = lax.scan(partial(run_step, False), state, before if was_asked else all_inputs)
        if was_asked:  # otherwise every step is the same program
            state, last_outputs = run_step(True, state, last)
            outputs = jax.tree.map(lambda xs, x: jnp.concatenate([xs, jnp.asarray(x)[None]]), outputs, last_outputs)
        return jax.tree.map(lambda _, x: unwrap_static_leaves(x), given, state), outputs

    return run_period


def _check_length(batches: PyTree, length: int) -> None:
    """Raise `ValueError` unless every leaf stacks `length` batches along its first axis."""
    for leaf in jax.tree.leaves(batches):
        if leaf.shape[:1] != (length,):
            raise ValueError(
                f"`batches` must hold `length` = {length} batches, got a leaf of shape {leaf.shape} in each worker: "
                "stack them behind the workers, [workers, length, ...]."
            )
