"""Keeps float32 master weights for a task with 16-bit parameters.

In bfloat16, an update below 0.2 % of its weight would be rounded away.
"""

import dataclasses
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax.trainer.task import Loss, LossFunction, Task, Variables, by_name
from crossover_jax.trainer.tasks.variables import first_variables

PyTree = Any


class _NarrowLoss(NamedTuple):
    """Wraps a user's loss, and casts the master weights to the model's original dtypes before each call."""

    loss: LossFunction
    shapes: PyTree

    def narrowed(self, params: PyTree) -> PyTree:
        """Cast the float32 master weights to the dtypes of the user's model."""
        return jax.tree.map(lambda leaf, like: leaf.astype(like.dtype), params, self.shapes)

    def __call__(self, variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        terms = self.loss(variables._replace(params=self.narrowed(variables.params)), batch, key=key, train=train)
        # The state is a `Variables` only if the loss has written to parameters: see `writes.py`.
        if not isinstance(terms, Loss) or not isinstance(terms.state, Variables):
            return terms
        masters = by_name(variables.params)  # a value that the loss writes back unchanged keeps its low bits
        written = {name: _update_master(leaf, masters[name]) for name, leaf in terms.state.params.items()}
        return terms._replace(state=terms.state._replace(params=written))


def with_master_weights(task: Task) -> Task:
    """Give a task float32 master weights. A task without narrower parameters is returned unchanged."""
    shapes = jax.eval_shape(partial(first_variables, task, 0)).params
    if not any(map(_is_below_32_bits, jax.tree.leaves(shapes))):
        return task

    def init(key: jax.Array) -> Variables:
        initial = task.init(key)
        variables = initial if isinstance(initial, Variables) else Variables(initial)
        return variables._replace(params=jax.tree.map(_widen_to_float32, variables.params))

    return dataclasses.replace(task, init=init, loss=_NarrowLoss(task.loss, shapes))


def in_task_dtypes(task: Task, params: PyTree) -> PyTree:
    """Cast trained master weights back to the dtypes of the user's model."""
    return task.loss.narrowed(params) if isinstance(task.loss, _NarrowLoss) else params


def _update_master(written: jax.Array, master: jax.Array) -> jax.Array:
    """Take the values that the loss wrote, but keep the master weight's precision where they are unchanged."""
    return jnp.where(written == master.astype(written.dtype), master, written.astype(master.dtype))


def _is_below_32_bits(leaf: Any) -> bool:
    return jnp.result_type(leaf).itemsize < 4


def _widen_to_float32(leaf: Any) -> Any:
    return leaf.astype(jnp.float32) if _is_below_32_bits(leaf) else leaf
