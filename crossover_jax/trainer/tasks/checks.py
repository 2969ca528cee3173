"""Validates a task by tracing it, before anything is compiled, and infers the fields that it leaves unset.

`complete_task` is the entry point.
"""

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._jaxpr.batch_coupling import Coupling, detect_coupling
from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax._jaxpr.reading import Equation, Program, bodies, equations, open_jaxpr
from crossover_jax._jaxpr.rewriting import with_results, without_dead_code
from crossover_jax.trainer import processes
from crossover_jax.trainer.data.batches import split_off_last_batch
from crossover_jax.trainer.data.examples import as_split
from crossover_jax.trainer.data.split import stack_columns
from crossover_jax.trainer.task import Loss, Task, Variables, by_name
from crossover_jax.trainer.tasks.loss import loss_terms
from crossover_jax.trainer.tasks.variables import first_variables, hash_tree, on_host, to_shape_dtype
from crossover_jax.trainer.tasks.writes import with_writes, written_names

PyTree = Any
SAMPLE_SIZE = 1024  # examples from which the mean weight is estimated


def complete_task(task: Task, rows: int, seed: int = 0) -> Task:
    """Validate a task, convert its data to `Split`s, and fill in its mean loss weight and frozen digest.

    `rows` is the number of examples in a call of its loss. Without data, only the variables are checked. `seed` is
    the config's. Raises `ValueError` for a mistake.
    """
    variables = jax.eval_shape(partial(first_variables, task, 0))
    _check_variables(variables)
    _check_pretrained(task.pretrained, variables)
    if task.frozen is not None and task.frozen_digest is None:
        task = dataclasses.replace(task, frozen_digest=hash_tree(task.frozen))
    if task.train_data is None and task.eval_data is None:
        return task
    train_data = as_split(task.train_data, "train_data", task.preprocess)
    eval_data = as_split(task.eval_data, "eval_data", task.preprocess)
    task = dataclasses.replace(task, train_data=train_data, eval_data=eval_data, preprocess=None)

    variables = variables._replace(frozen=jax.tree.map(to_shape_dtype, task.frozen))
    trace, terms = _trace_loss(task, variables, train_data.shapes(rows), train=True)
    if _has_fixed_noise(trace):
        raise ValueError(
            "the task's loss must draw random numbers from its argument `key`, got a fixed seed such as `nnx.Rngs(0)`, "
            "with which dropout repeats one mask at every step: use `key`, or with `nnx_task` write "
            "`loss(model, batch, rngs)`. Draw numbers that should stay the same outside of the loss."
        )
    new = terms.state if isinstance(terms.state, Variables) else Variables(None, terms.state)
    _check_state(variables, new)
    if task.mean_weight is None:
        mean_weight = terms.value.size / rows
        if terms.weight is not None:
            mean_weight = _estimate_mean_weight(task, variables, rows, seed)
        task = dataclasses.replace(task, mean_weight=mean_weight)
    assert task.mean_weight is not None
    if not 0 < task.mean_weight < np.inf:
        raise ValueError(
            f"the mean weight of an example must be positive, got {task.mean_weight}: look at `Loss.weight`, or give "
            "`Task.mean_weight`."
        )
    if task.scores is None:  # otherwise the first evaluation checks this
        require_best_among(task, ["loss", *(terms.metrics or {})])
    # A loss returns `Variables` as its state only if it may also write to trained or frozen parameters.
    if not isinstance(terms.state, Variables):
        return task
    return with_writes(task, written_names(trace, variables, new))


def with_coupling(task: Task, batch_size: int, *, num_workers: int) -> Task:
    """Set `couples_examples` if the traced evaluation loss of an example may depend on others in its batch."""
    if task.couples_examples is not None:
        return task
    variables = jax.eval_shape(partial(first_variables, task, 0))._replace(
        frozen=jax.tree.map(to_shape_dtype, task.frozen)
    )

    @functools.cache
    def traced(rows: int) -> tuple[Program, list[bool]]:
        """Return the evaluation loss's jaxpr for a batch of `rows`, and which of its inputs are used."""
        return without_dead_code(_trace_loss(task, variables, task.eval_data.shapes(rows), train=False)[0])

    # Detect coupling by comparing the jaxprs for two batch sizes.
    degree = Coupling.POSSIBLE
    sizes = max(batch_size, 2), max(batch_size, 2) + 1
    with contextlib.suppress(ValueError):  # raised by a loss that accepts only certain batch sizes
        (first, is_used), (second, _) = map(traced, sizes)
        # A loss that uses its key, the last input, may draw noise that depends on an example's place in the batch.
        degree = max(detect_coupling(first, second, sizes), Coupling.POSSIBLE if is_used[-1] else Coupling.NONE)
    if degree == Coupling.NONE:
        return task
    if degree == Coupling.CERTAIN and num_workers > 1:
        processes.say(
            'note: the loss couples examples; in training, those of one worker, unless it gathers over "worker"'
        )
    # A coupled loss is evaluated without padding, so it must also accept the size of the last batch.
    for _, size in split_off_last_batch(len(task.eval_data), batch_size):
        try:
            traced(size)
        except ValueError as error:
            raise ValueError(
                f"the task's loss must accept a batch of {size} held-out examples, since padding would change a loss "
                f"that couples them, but {error} Choose a --config.eval_batch_size that it accepts and that divides "
                f"{len(task.eval_data)}, or give the task `couples_examples=False` if its examples are independent."
            ) from error
    return dataclasses.replace(task, couples_examples=True)


def require_best_among(task: Task, names: Sequence[str]) -> None:
    """Raise `ValueError` unless the metric that selects the best checkpoint is among `names`."""
    if task.best.removeprefix("-") not in names:
        raise ValueError(
            f"`Task.best` must be one of {', '.join(names)}, after a minus if lower is better, got {task.best!r}."
        )


def _trace_loss(task: Task, variables: Variables, batch: PyTree, *, train: bool) -> tuple[Program, Loss]:
    """Return the loss's jaxpr, with the random key as its last argument, and the shapes of its result."""

    def terms(variables: Variables, batch: PyTree, key: jax.Array) -> Loss:
        result = loss_terms(task.loss, variables, batch, key=key, train=train)
        return result if train else result._replace(state=None)

    key = jax.eval_shape(jax.random.key, 0)
    return jax.make_jaxpr(terms, axis_env=[("worker", 1)], return_shape=True)(variables, batch, key)


def _has_fixed_noise(jaxpr: Program) -> bool:
    """Return whether the loss draws random numbers from a seed that depends on none of its arguments."""

    def draws(equation: Equation) -> bool:
        inner = (each for body in bodies(equation) for each in equations(body))
        return any(each.primitive.name == "random_bits" for each in (equation, *inner))

    def may_be_seed(value: Any) -> bool:
        dtype = getattr(value, "dtype", np.dtype(bool))
        is_key = jax.dtypes.issubdtype(dtype, jax.dtypes.prng_key) or dtype == np.uint32
        return is_key or (jnp.issubdtype(dtype, jnp.integer) and value.ndim == 0)

    if not any(map(draws, open_jaxpr(jaxpr).eqns)):
        return False
    needed, _ = without_dead_code(jaxpr)
    seeds = ([x for x in draw.invars if may_be_seed(x.aval)] for draw in filter(draws, open_jaxpr(needed).eqns))
    return any(not any(without_dead_code(with_results(needed, each))[1]) for each in seeds)


def _check_variables(variables: Variables) -> None:
    """Raise `ValueError` if there are no parameters, one is not floating-point, or a variable is a random key."""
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
    """Raise `ValueError` unless each pretrained leaf matches a variable of `init` in name and shape."""
    if pretrained is None:
        return
    if not isinstance(pretrained, Variables):
        raise ValueError(
            f"`Task.pretrained` must be `Variables`, got {type(pretrained).__name__}: write `Variables(params)`."
        )
    shapes = by_name(variables)
    for name, leaf in by_name(pretrained).items():
        if name not in shapes:
            raise ValueError(
                f"`Task.pretrained` must have only leaves that `init` makes, such as {next(iter(shapes))}, got {name}: "
                "rename it or leave it out."
            )
        if tuple(leaf.shape) != shapes[name].shape:
            raise ValueError(
                f"{name} of `Task.pretrained` must have the shape that `init` makes, {shapes[name].shape}, got "
                f"{tuple(leaf.shape)}: leave it out to begin it anew."
            )


def _check_state(before: Variables, after: Variables) -> None:
    """Raise `ValueError` if the state that the loss returns differs in structure, shape or dtype from `init`'s."""
    old, new = ({name: f"{x.dtype}{list(x.shape)}" for name, x in by_name(tree).items()} for tree in (before, after))
    for name in {**old, **new}:
        part, _, path = name.partition("/")
        # Unlike the state, written parameters may be absent or have another dtype. Only their shapes are compared.
        old_shape, new_shape = (types.get(name, "").partition("[")[2] for types in (old, new))
        is_allowed = part != "state" and (name not in new or old_shape == new_shape)
        if old.get(name) != new.get(name) and not is_allowed:
            raise ValueError(
                f"`Loss.state` must be like the {part} that `init` makes, where {path or 'it'} is "
                f"{old.get(name, 'absent')}, got {new.get(name, 'none')}."
            )


def _estimate_mean_weight(task: Task, variables: Variables, rows: int, seed: int) -> float:
    """Estimate an example's mean loss weight under the initial variables, from the same sample on all processes."""

    def weights(variables: Variables, batch: PyTree, key: jax.Array) -> jax.Array:
        weight = loss_terms(task.loss, variables, batch, key=key, train=True).weight
        assert weight is not None
        return weight.reshape(rows, -1).sum(1, dtype=jnp.float32)

    trace = jax.make_jaxpr(weights)(variables, task.train_data.shapes(rows), jax.eval_shape(jax.random.key, 0))
    program, is_used = without_dead_code(trace)  # this usually removes the model, so that its weights need not be read
    needed = {name: leaf for name, leaf in itertools.compress(by_name(variables).items(), is_used)}
    loaded = by_name((task.pretrained or Variables(None))._replace(frozen=task.frozen))
    drawn = jax.jit(lambda: [x for name, x in by_name(first_variables(task, seed)).items() if name in needed])()
    initial = dict(zip(needed, drawn, strict=False)) | {name: on_host(loaded[name]) for name in needed.keys() & loaded}
    values = [jnp.asarray(initial[name], leaf.dtype) for name, leaf in needed.items()]

    run = jax.jit(as_function(program))
    sample = np.random.default_rng(0).choice(
        len(task.train_data), min(SAMPLE_SIZE, len(task.train_data)), replace=False
    )
    sums = []
    for number, indices in enumerate(np.resize(sample, (-(-len(sample) // rows), rows))):
        batch_and_key = jax.tree.leaves((stack_columns(task.train_data.read(indices, None)), jax.random.key(number)))
        sums += run(*values, *itertools.compress(batch_and_key, is_used[-len(batch_and_key) :]))
    return float(np.concatenate(sums)[: len(sample)].mean(dtype=np.float64))
