"""Reduces a task's per-example losses to the mean that is differentiated.

A "term" is one element of the unreduced loss: that of an example, or of one of its tokens.
"""

from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax.trainer.task import Loss, LossFunction, Task, Variables

PyTree = Any
WEIGHT = "weight"  # name of the metric: the batch's total loss weight, divided by its expected total
# The step has metrics of its own by these names.
RESERVED = ("loss", WEIGHT, "grad_norm", "bad_leaves", "first_bad", "update", "learning_rate")


def loss_terms(loss: LossFunction, variables: Variables, batch: PyTree, *, key: jax.Array, train: bool) -> Loss:
    """Call a task's loss, and broadcast its weight and metrics to the shape of its per-example values.

    Raises `ValueError` if the shapes do not fit.
    """
    result = loss(variables, batch, key=key, train=train)
    if isinstance(result, jax.Array):
        result = Loss(result)
    if not isinstance(result, Loss):
        raise ValueError(
            f"the task's `loss` must return an array or a `Loss`, got {type(result).__name__}: write "
            "`Loss(value, metrics={...})`."
        )
    examples = len(jax.tree.leaves(batch)[0])
    shape = jnp.shape(result.value)
    if shape[:1] != (examples,):
        raise ValueError(
            f"the task's loss must have a first axis of the batch's {examples} examples, got shape {shape}: leave the "
            "mean to the trainer, which weighs examples and leaves out those that pad an evaluation."
        )
    metrics = {}
    for name, values in (result.metrics or {}).items():
        if name in RESERVED:
            raise ValueError(f"a metric's name must be none of {', '.join(RESERVED)}, got {name!r}: rename it.")
        metrics[name] = broadcast_to_terms(values, shape, f"the metric {name!r}")
    weight = None
    if result.weight is not None:
        weight = broadcast_to_terms(result.weight, shape, "`Loss.weight`")
    state = variables.state if result.state is None else result.state
    return Loss(result.value, weight, metrics, state)


def training_loss(
    task: Task, params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, frozen: PyTree = None
) -> tuple[jax.Array, tuple[PyTree, dict[str, jax.Array]]]:
    """Return one worker's mean loss, with its new model state and its metrics.

    Weighted sums are divided by the weight that a batch is expected to have, not by its own. That constant is the same
    on all workers and in all micro-batches, so their mean weighs every term alike without any collective.
    """
    terms = loss_terms(task.loss, Variables(params, model_state, frozen), batch, key=key, train=True)
    per_example = {"loss": terms.value, **(terms.metrics or {})}
    if terms.weight is None:
        means = {name: values.mean(dtype=jnp.float32) for name, values in per_example.items()}
    else:
        assert task.mean_weight is not None
        expected = task.mean_weight * len(terms.value)
        means = {name: weighted_sum(values, terms.weight) / expected for name, values in per_example.items()}
        means[WEIGHT] = terms.weight.sum(dtype=jnp.float32) / expected
    return means["loss"], (terms.state, means)


def weighted_sum(values: jax.Array, weight: jax.Array) -> jax.Array:
    """Sum `values` times `weight`, ignoring terms of zero weight even if they are NaN.

    If both arrays are boolean, the result is an exact integer count.
    """
    if values.dtype != bool:
        values = values.astype(jnp.float32)
    if weight.dtype != bool:
        values = values * weight.astype(jnp.float32)
    return jnp.where(weight != 0, values, 0).sum()


def broadcast_to_terms(values: Any, shape: tuple[int, ...], what: str) -> jax.Array:
    """Broadcast per-example values along the trailing axes of the loss, such as its tokens."""
    values = jnp.asarray(values)
    if not values.ndim or values.shape != shape[: values.ndim]:
        raise ValueError(
            f"{what} must have the shape of the loss, {shape}, or one value for each example, got shape "
            f"{values.shape}: leave the mean to the trainer."
        )
    return jnp.broadcast_to(jnp.expand_dims(values, range(values.ndim, len(shape))), shape)
