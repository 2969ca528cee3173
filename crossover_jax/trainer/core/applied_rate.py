"""Checks that a user's optimizer or algorithm really applies the learning rate that the trainer logs.

A trial builds the user's code with an unusual learning rate, traces three updates of tiny parameters, and searches the
jaxpr for a multiplication of each gradient by that rate.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax._jaxpr.scalings import find_scalings
from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.trainer import processes, user_code
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.refusals import refuse_unused
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.definitions import NO_OPTIMIZER
from crossover_jax.trainer.core.optimizers import optimizer_definition
from crossover_jax.trainer.core.schedules import find_constant_factor, learning_rate_schedule
from crossover_jax.trainer.tasks.fingerprint import hash_function

PyTree = Any
TRIAL_RATE = 0.0123457  # unlikely to equal any constant inside an optimizer
TRIAL_STEPS = 3
TRIAL_SIZE = 8  # a trial shrinks each dimension of a parameter to at most this size


def applied_schedule(config: Plan, params: PyTree, num_steps: int) -> optax.Schedule | None:
    """Return the config's learning-rate schedule, or warn and return None if a user's code does not follow it.

    `params` are shapes. Raises `ValueError` if the user has set a schedule that their optimizer ignores altogether.
    """
    if config.optimizer == NO_OPTIMIZER:
        return None
    rate = _trial_rate(config)
    trials: dict[str, Callable[[PyTree], cj.Algorithm]] = {}
    if user_code.is_user_code(config.optimizer):
        trials[f"the optimizer {config.optimizer}"] = lambda _: _as_trial_algorithm(trial_optimizer(config))
    if user_code.is_user_code(config.algorithm):  # Adam's division keeps factors of the gradient apart from the rate
        trials[f"the algorithm {config.algorithm}"] = lambda params: make_algorithm(config, optax.adam(rate), params)

    for what, make in trials.items():
        try:
            follows = _applies_learning_rate(rate, make, params, config.num_workers, num_steps)
        except Exception:  # the code may need real shapes or a mesh; real errors recur when the step is built
            processes.say(f"note: the metrics have the learning rate that {what} is given; it could not be tried")
            continue
        if not follows:
            given = [key for key in given_values(config) if key.startswith("schedule.")]
            if given and user_code.is_user_code(config.optimizer) and _ignores_learning_rate(config, params):
                refuse_unused(
                    config,
                    ["optimizer", *given],
                    f"{format_flag(given[0])} must be left out for the optimizer {config.optimizer}, which ignores the "
                    "learning rate that it is given: or build the optimizer with that argument.",
                )
            processes.say(
                f"WARNING: {what} does not step by the learning rate that it is given: it ignores, scales or delays "
                "it. So the metrics have no learning_rate, and `config.schedule` does not say what the run did."
            )
            return None
    return learning_rate_schedule(config, num_steps)


def trial_optimizer(config: Plan) -> optax.GradientTransformation:
    """Build optax's or the user's optimizer at a recognizable trial learning rate, without the trainer's clipping."""
    options = config.optimizer_options.to_dict()
    return optimizer_definition(config).build(_trial_rate(config), config.num_workers, **options)


def _ignores_learning_rate(config: Plan, params: PyTree) -> bool:
    """Whether the user's optimizer has the same traced update for two learning rates."""

    def traced(scale: float) -> str:
        rate, options = _trial_rate(config), config.optimizer_options.to_dict()
        scaled = (lambda count: scale * rate(count)) if callable(rate) else scale * rate
        optimizer = optimizer_definition(config).build(scaled, config.num_workers, **options)
        update = jax.vmap(
            lambda params, _: optimizer.update(params, optimizer.init(params), params), (None, 0), axis_name="worker"
        )
        return hash_function(update, params, np.zeros(config.num_workers, np.float32))

    return traced(2.0) == traced(3.0)


def _trial_rate(config: Plan) -> float | Callable:
    """Return a learning rate, or a schedule, whose values can be recognized in a traced update."""
    if find_constant_factor(config) is not None:  # the real run also passes a scalar
        return TRIAL_RATE
    return lambda count: TRIAL_RATE * (1 + count % TRIAL_STEPS)


def _as_trial_algorithm(optimizer: optax.GradientTransformation) -> cj.Algorithm:
    """Give an optimizer the signature of an `Algorithm`, so that both can be traced alike."""
    return cj.Algorithm(optimizer.init, lambda grads, state, params, step: optimizer.update(grads, state, params))


def _applies_learning_rate(
    rate: float | Callable,
    make: Callable[[PyTree], cj.Algorithm],
    shapes: PyTree,
    num_workers: int,
    num_steps: int,
) -> bool:
    """Whether the algorithm scales its updates by `rate` in the first two steps, and in one near the end."""
    params = jax.tree.map(lambda x: np.ones(np.minimum(x.shape, TRIAL_SIZE).astype(int), np.float32), shapes)
    algorithm = make(params)
    last = TRIAL_STEPS - 1
    late = last + max(num_steps // TRIAL_STEPS - 1, 0) * TRIAL_STEPS  # a late step with the same rate as `last`

    def advance_counter(leaf: Any) -> Any:
        is_counter = jnp.ndim(leaf) == 0 and jnp.result_type(leaf) == jnp.int32
        return jnp.where(leaf == last, late, leaf) if is_counter else leaf

    def run_trial_steps(params: PyTree, grads: list[PyTree]) -> None:
        state = algorithm.init(params)
        for step in range(last):
            _, state = algorithm.update(grads[step], state, params, jnp.int32(step))
        algorithm.update(grads[last], jax.tree.map(advance_counter, state), params, jnp.int32(late))

    arguments = params, [jax.tree.map(lambda x: np.stack([x] * num_workers), params)] * TRIAL_STEPS
    # Parameters get the label -1, and each gradient gets the index of its step.
    labels = [label for label in range(-1, TRIAL_STEPS) for _ in jax.tree.leaves(params)]
    with jax.transfer_guard("allow"):
        program = jax.make_jaxpr(jax.vmap(run_trial_steps, (None, 0), axis_name="worker"))(*arguments)
        applied = find_scalings(program, jax.tree.leaves(arguments), labels)
    return all(
        any(label == step and math.isclose(factor, expected, rel_tol=1e-5) for label, factor in applied)
        for step, expected in enumerate(rate(step) if callable(rate) else rate for step in range(TRIAL_STEPS))
    )
