"""A task from a module of flax.nnx."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from crossover_jax.trainer.task import Loss, Task, Variables

PyTree = Any
# What a module changes by itself and keeps. Its random streams are drawn anew for each step instead.
STATE = nnx.Not(nnx.Any(nnx.Param, nnx.RngState, nnx.Intermediate))


def nnx_task(
    make_model: Callable[[nnx.Rngs], Any], loss: Callable[[Any, PyTree], Loss | jax.Array], **fields: Any
) -> Task:
    """The task of the module `make_model(rngs)` with `loss(model, batch)`. `fields` are the other fields of `Task`.

    The module is in its `train()` or `eval()` mode. Its `nnx.Param`s are trained, and its other variables, such as
    BatchNorm's statistics, are the task's state. Dropout draws other noise on each worker and at each step.
    """

    def parts(key: jax.Array) -> tuple[nnx.GraphDef, PyTree, PyTree, PyTree]:
        graphdef, *states, _ = nnx.split(make_model(nnx.Rngs(key)), nnx.Param, STATE, nnx.RngState, ...)
        params, state, streams = map(nnx.to_pure_dict, states)
        return graphdef, params, state, streams

    graphdef, _, _, streams = jax.eval_shape(lambda: parts(jax.random.key(0)))

    def init(key: jax.Array) -> Variables:
        _, params, state, _ = parts(key)
        return Variables(params, state)

    def loss_of_variables(variables: Variables, batch: PyTree, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        # Copy, because flax does not allow changing variables at another trace level than the one that created them.
        model = nnx.merge(graphdef, variables.params, variables.state, _reseeded(streams, key), copy=True)
        if train:
            model.train()
        else:
            model.eval()
        result = loss(model, batch)
        if isinstance(result, jax.Array):
            result = Loss(result)
        if isinstance(result, Loss):
            return result._replace(state=nnx.to_pure_dict(nnx.state(model, STATE)))
        return result  # the trainer says what is wrong with it

    return Task(init=init, loss=loss_of_variables, **fields)


def _reseeded(streams: PyTree, key: jax.Array) -> PyTree:
    """Random streams of these shapes, each with a key of its own and a count of zero."""
    leaves, treedef = jax.tree.flatten(streams)

    def fresh(number: int, leaf: jax.ShapeDtypeStruct) -> jax.Array:
        if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            return jax.random.split(jax.random.fold_in(key, number), leaf.shape)
        return jnp.zeros(leaf.shape, leaf.dtype)

    return treedef.unflatten(fresh(number, leaf) for number, leaf in enumerate(leaves))
