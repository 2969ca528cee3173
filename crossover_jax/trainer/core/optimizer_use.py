"""Decides whether the trainer can run the config's optimizer, and whether a user's algorithm trains with it at all."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import contains_node
from crossover_jax.algorithms.algorithm import identity_model
from crossover_jax.algorithms.optimizers import find_parameter_copies, match_class_names
from crossover_jax.trainer import processes, user_code
from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import ALGORITHMS, make_algorithm
from crossover_jax.trainer.core.applied_rate import trial_optimizer
from crossover_jax.trainer.core.definitions import NO_OPTIMIZER, optax_optimizers
from crossover_jax.trainer.core.exchange_bytes import trace_update
from crossover_jax.trainer.core.optimizers import OPTIMIZERS, make_optimizer, optimizer_definition
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables

PyTree = Any
# Extra arguments of `update`, in three groups: for line searches, Polyak's step and plateau detection; for Sophia; and
# for SAM. The groups are tried separately, because some optimizers reject arguments that they do not know.
FURTHER_ARGUMENTS = (("value", "grad", "value_fn"), ("obj_fn",), ("grad_fn",))
has_step_size = match_class_names(
    "ProdigyState", "DAdaptAdamWState", "DoGState", "DoWGState", "COCOBState", "MechanicState", "ScaleByAdaDeltaState"
)


def check_named_optimizer(config: Plan) -> None:
    """Raise `ValueError` for an optimizer of optax that the trainer cannot run, before there is a model."""
    function = optax_optimizers().get(config.optimizer)
    if function is None or config.optimizer in OPTIMIZERS:
        return
    if function is optax.contrib.dpsgd:  # it cannot be traced without options, and asking for them would mislead
        raise ValueError(_format_refusal(config, "the gradient of each example"))
    optimizer = optimizer_definition(config).build(1.0, config.num_workers, **config.optimizer_options.to_dict())
    _check_optimizer(config, optimizer, {"kernel": jax.ShapeDtypeStruct((4, 4), jnp.float32)})


def finds_step_size(config: Plan, task: Task) -> bool:
    """Return whether the optimizer finds its own step size, and multiplies it by the learning rate."""
    if config.optimizer in (*OPTIMIZERS, NO_OPTIMIZER):
        return False
    params = jax.eval_shape(partial(first_variables, task, config.seed)).params
    return contains_node(jax.eval_shape(trial_optimizer(config).init, params), has_step_size)


def check_optimizer_use(config: Plan, task: Task) -> bool:
    """Check the optimizer on the task's parameters, and return whether the algorithm calls it.

    Raises `ValueError` for an optimizer that needs more than gradients, or whose parameters are not those to evaluate.
    """
    if config.algorithm in ALGORITHMS and config.optimizer in OPTIMIZERS:
        return True
    params = jax.eval_shape(partial(first_variables, task, config.seed)).params
    if config.optimizer not in (*OPTIMIZERS, NO_OPTIMIZER):
        optimizer = trial_optimizer(config)
        _check_optimizer(config, optimizer, params)
        if user_code.is_user_code(config.optimizer) and (kept := find_parameter_copies(optimizer, params)):
            processes.say(
                f"note: {config.optimizer} keeps parameters of its own, such as {kept[0]}; the run evaluates and "
                "exports those at which it takes gradients"
            )
    return config.algorithm in ALGORITHMS or _calls_optimizer(config, task, params)


def _check_optimizer(config: Plan, optimizer: optax.GradientTransformation, params: PyTree) -> None:
    """Raise `ValueError` if the trainer cannot run the optimizer."""
    state = jax.eval_shape(optimizer.init, params)
    _check_eval_params(config, f"the optimizer {config.optimizer}", state)
    if contains_node(state, match_class_names("DifferentiallyPrivateAggregateState")):
        raise ValueError(_format_refusal(config, "the gradient of each example"))
    if _needs_loss(optimizer, state, params):
        raise ValueError(_format_refusal(config, "the loss, or further gradients"))


def _format_refusal(config: Plan, what: str) -> str:
    """Format the error for an optimizer that needs more than one gradient per batch."""
    return (
        f"`config.optimizer` must work on one gradient of a batch, got {config.optimizer}, which needs {what}: take "
        "another one, or use it in your own loop."
    )


def _needs_loss(optimizer: optax.GradientTransformation, state: PyTree, params: PyTree) -> bool:
    """Return whether the optimizer's `update` requires extra arguments, such as the loss or a loss function."""

    def loss(params: PyTree) -> Any:
        return optax.tree.vdot(params, params)

    def can_update(*names: str) -> bool:
        def update(state: PyTree, params: PyTree) -> PyTree:
            extra = {"value": loss(params), "grad": params, "value_fn": loss, "obj_fn": loss, "grad_fn": lambda x, _: x}
            return optimizer.update(params, state, params, **{name: extra[name] for name in names})

        try:
            jax.eval_shape(update, state, params)
        except Exception:  # any other cause shows when the step is built
            return False
        return True

    return not can_update() and any(can_update(*names) for names in FURTHER_ARGUMENTS)


def _explain_eval_params(state: PyTree) -> str | None:
    """Return why an optimizer's training parameters are not the ones to evaluate (schedule-free, SAM...), or None."""
    if contains_node(state, match_class_names("ScheduleFreeState")):
        return "it is schedule-free, and trains at another point than it evaluates"
    if contains_node(state, match_class_names("LookaheadState")):
        return "it has fast and slow parameters"
    if contains_node(state, lambda node: match_class_names("SAMState")(node) and node.cache is not None):
        return "it is SAM, which perturbs them between its steps"
    return None


def _check_eval_params(config: Plan, what: str, state: PyTree) -> None:
    """Refuse an optimizer that needs separate evaluation parameters; only warn in a resumed run."""
    cause = _explain_eval_params(state)
    if cause is None:
        return
    if not basis(config).stored:
        raise ValueError(
            f"{what} must train the parameters that are to be evaluated and exported, but {cause}: take another "
            "optimizer, or use it in your own loop."
        )
    processes.say(f"WARNING: this run evaluates other parameters than {what} means: {cause}. A new run is refused.")


def _calls_optimizer(config: Plan, task: Task, params: PyTree) -> bool:
    """Whether the algorithm's `update` calls that of the optimizer while it is traced. True if it cannot be traced.

    Raises `ValueError` as `_check_optimizer` does for an optimizer that the algorithm makes itself.
    """
    optimizer = make_optimizer(config, num_steps=1, roles=task.roles)
    is_called = False

    def update(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_called
        is_called = True
        return optimizer.update(*args, **kwargs)

    try:
        algorithm = make_algorithm(config, optimizer._replace(update=update), params, task=task)
        trace_update(algorithm, params, config.num_workers)
    except ValueError:  # the algorithm may need a mesh's specs; any real error recurs when the step is built
        return True
    if algorithm.model is identity_model:  # a custom `model` already selects the parameters to evaluate
        state = jax.eval_shape(algorithm.init, params)
        _check_eval_params(config, f"the optimizer of the algorithm {config.algorithm}", state)
    return is_called
