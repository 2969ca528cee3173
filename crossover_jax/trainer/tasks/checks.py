"""Checks a task by its shapes, before anything is compiled, and works out what it leaves to the trainer."""

import dataclasses
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._jaxpr.reading import Program, equations
from crossover_jax._jaxpr.rewriting import without_dead_code
from crossover_jax.trainer import processes
from crossover_jax.trainer.data.examples import as_split
from crossover_jax.trainer.data.split import Split, stacked
from crossover_jax.trainer.task import Loss, Task, Variables
from crossover_jax.trainer.tasks.loss import loss_terms
from crossover_jax.trainer.tasks.variables import by_name, digest_of, first_variables, shape_of

PyTree = Any
SAMPLE = 1024  # examples from which the mean weight is estimated


def completed(task: Task, rows: int) -> Task:
    """The task with `Split`s as data, its mean weight and its frozen digest. Raises `ValueError` for a mistake.

    `rows` is the number of examples in a call of its loss. Without data, only the variables are checked.
    """
    variables = jax.eval_shape(partial(first_variables, task, 0))
    _check_variables(variables)
    _check_pretrained(task.pretrained, variables)
    if task.frozen is not None and task.frozen_digest is None:
        task = dataclasses.replace(task, frozen_digest=digest_of(task.frozen))
    if task.train_data is None and task.eval_data is None:
        return task
    train_data = as_split(task.train_data, "train_data", task.preprocess)
    eval_data = as_split(task.eval_data, "eval_data", task.preprocess)
    task = dataclasses.replace(task, train_data=train_data, eval_data=eval_data, preprocess=None)

    variables = variables._replace(frozen=jax.tree.map(shape_of, task.frozen))
    key = jax.eval_shape(jax.random.key, 0)
    trace, terms = jax.make_jaxpr(partial(_in_training, task), return_shape=True)(
        variables, train_data.shapes(rows), key
    )
    _warn_of_fixed_noise(trace)
    _check_state(variables.state, terms.state)
    if task.mean_weight is None:
        mean_weight = terms.value.size / rows
        if terms.weight is not None:
            mean_weight = _estimated_weight(task, variables, train_data, rows)
        task = dataclasses.replace(task, mean_weight=mean_weight)
    assert task.mean_weight is not None
    if not 0 < task.mean_weight < np.inf:
        raise ValueError(
            f"the mean weight of an example must be positive, got {task.mean_weight}: look at `Loss.weight`, or give "
            "`Task.mean_weight`."
        )
    _check_best(task, terms)
    return task


def _in_training(task: Task, variables: Variables, batch: PyTree, key: jax.Array) -> Loss:
    return loss_terms(task.loss, variables, batch, key=key, train=True)


def _warn_of_fixed_noise(jaxpr: Program) -> None:
    """`jaxpr` is that of the loss, with the key as its last input."""

    def draws(program: Program) -> bool:
        return any(equation.primitive.name == "random_bits" for equation in equations(program))

    if not draws(jaxpr):
        return
    needed, is_input_used = without_dead_code(jaxpr)
    if draws(needed) and not is_input_used[-1]:
        processes.say(
            "WARNING: the task's loss draws random numbers from a seed of its own, such as `nnx.Rngs(0)`. With a fixed "
            "seed, dropout repeats one mask at every step. Use the loss's argument `key`, or with `nnx_task` write "
            "`loss(model, batch, rngs)`."
        )


def _check_variables(variables: Variables) -> None:
    if not jax.tree.leaves(variables.params):
        raise ValueError("the task's `init` must make at least one parameter, got none.")
    for name, leaf in by_name(variables).items():
        if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            raise ValueError(
                f"the task's variables must hold no random key, got {name}: draw from the `key` that `loss` is given, "
                "as `nnx_task` does."
            )
        if name.partition("/")[0] == "params" and not jnp.issubdtype(leaf.dtype, jnp.inexact):
            raise ValueError(
                f"the task's parameters must be floating-point, got {name} of {leaf.dtype}: keep what is not trained "
                "in `Variables.state` or `Task.frozen`, or leave it out of the `wrt` of `nnx_task`."
            )


def _check_pretrained(pretrained: Variables | None, variables: Variables) -> None:
    if pretrained is None:
        return
    if not isinstance(pretrained, Variables):
        raise ValueError(
            f"`Task.pretrained` must be `Variables`, got {type(pretrained).__name__}: write `Variables(params)`."
        )
    made = by_name(variables)
    for name, leaf in by_name(pretrained).items():
        if name not in made:
            raise ValueError(
                f"`Task.pretrained` must have only leaves that `init` makes, such as {next(iter(made))}, got {name}: "
                "rename it or leave it out."
            )
        if tuple(leaf.shape) != made[name].shape:
            raise ValueError(
                f"{name} of `Task.pretrained` must have the shape that `init` makes, {made[name].shape}, got "
                f"{tuple(leaf.shape)}: leave it out to begin it anew."
            )


def _check_state(before: PyTree, after: PyTree) -> None:
    old, new = ({name: f"{x.dtype}{list(x.shape)}" for name, x in by_name(tree).items()} for tree in (before, after))
    for name in {**old, **new}:
        if old.get(name) != new.get(name):
            raise ValueError(
                f"`Loss.state` must be like the state that `init` makes, where {name or 'it'} is "
                f"{old.get(name, 'absent')}, got {new.get(name, 'none')}."
            )


def _check_best(task: Task, terms: Loss) -> None:
    names = ["loss", *(terms.metrics or {})]
    if task.scores is not None:
        names += task.scores(dict.fromkeys(names, 0.5))
    if task.best.removeprefix("-") not in names:
        raise ValueError(
            f"`Task.best` must be one of {', '.join(names)}, after a minus if lower is better, got {task.best!r}."
        )


def _estimated_weight(task: Task, variables: Variables, train_data: Split, rows: int) -> float:
    """The mean weight of examples that are the same on all processes. The compiler drops the model from this."""

    @jax.jit
    def weights(batch: PyTree) -> jax.Array:
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), variables)
        weight = _in_training(task, zeros, batch, jax.random.key(0)).weight
        assert weight is not None
        return weight.reshape(rows, -1).sum(1, dtype=jnp.float32)

    sample = np.random.default_rng(0).choice(len(train_data), min(SAMPLE, len(train_data)), replace=False)
    batches = np.resize(sample, (-(-len(sample) // rows), rows))
    found = [np.asarray(weights(stacked(train_data.read(places, None)))) for places in batches]
    return float(np.concatenate(found)[: len(sample)].mean(dtype=np.float64))
