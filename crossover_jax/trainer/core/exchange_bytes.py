"""The bytes that an algorithm sends per step, read from its trace."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
from jax.extend import core

import crossover_jax as cj
from crossover_jax.costs import traced
from crossover_jax.trainer.core.algorithms import own_keys, recipe_of

PyTree = Any
FEWEST_ROUNDS = 8
LONGEST_LOOP = 32  # that is unrolled
NUM_STEPS = 100_800  # over which an unknown schedule is averaged: a multiple of most periods


def wire_bytes_per_step(algorithm: cj.Algorithm, params: PyTree, config: ml_collections.ConfigDict) -> float:
    """Bytes that a worker sends per step, from the traced program, averaged over workers and the first rounds.

    Averages over at least eight rounds, and until a reference is renewed and every exchange period has ended.
    """
    cycle = recipe_of(config).cycle
    if cycle is None:
        return float(bytes_by_step(algorithm, params, config.num_workers, NUM_STEPS).mean())
    every, period = cycle(own_keys(config))
    num_steps = period * math.ceil(FEWEST_ROUNDS * every / period)
    return float(bytes_by_step(algorithm, params, config.num_workers, num_steps).mean())


def traced_update(algorithm: cj.Algorithm, params: PyTree, num_workers: int) -> core.ClosedJaxpr:
    """One worker's update on a mesh, with the step as its first argument. Byte counts and digests share this trace."""
    leaves, structure = jax.tree.flatten(params)
    shapes = tuple(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves)
    return _traced_update(algorithm.init, algorithm.update, structure, shapes, num_workers)


@functools.lru_cache(maxsize=1)
def _traced_update(
    init: Callable, update: Callable, structure: Any, shapes: tuple[jax.ShapeDtypeStruct, ...], num_workers: int
) -> core.ClosedJaxpr:
    def step_first(step: jax.Array, params: PyTree, state: PyTree) -> PyTree:
        return update(params, state, params, step)

    params = jax.tree.unflatten(structure, shapes)
    state = jax.eval_shape(init, params)
    return traced.trace_worker(step_first, np.int32(0), params, state, axes={"worker": num_workers})


def bytes_by_step(algorithm: cj.Algorithm, params: PyTree, num_workers: int, num_steps: int) -> np.ndarray:
    """The bytes that a worker sends in each of the first steps of any algorithm, from one trace.

    A conditional that the step decides counts by the branch that it takes, any other by its most expensive one.

    >>> import optax
    >>> bytes_by_step(cj.local_sgd(optax.sgd(0.1), 3), jnp.zeros(100), num_workers=4, num_steps=6)
    array([  0.,   0., 600.,   0.,   0., 600.])
    """
    trace = traced_update(algorithm, params, num_workers)
    unknown = [None] * (len(trace.jaxpr.invars) - 1)
    cost = functools.partial(traced.sent_bytes, "worker", num_workers)

    def sent(step: jax.Array) -> jax.Array:
        return jnp.asarray(_cost_and_outputs(trace, [step, *unknown], cost)[0])

    return np.asarray(jax.jit(jax.vmap(sent))(np.arange(num_steps, dtype=np.int32)), np.float64)


def _cost_and_outputs(
    trace: core.ClosedJaxpr, arguments: Sequence[Any], cost: Callable[[traced.Equation], float]
) -> tuple[jax.Array | float, list[Any]]:
    """Evaluates the part of `trace` that needs only the known arguments. None stands for a value that is unknown."""
    jaxpr = trace.jaxpr
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], [*trace.consts, *arguments], strict=True))

    def value_of(atom: Any) -> Any:
        return atom.val if isinstance(atom, core.Literal) else values.get(atom)

    total = 0.0  # an array only once it depends on the step
    for equation in jaxpr.eqns:
        inputs = [value_of(atom) for atom in equation.invars]
        outputs = [None] * len(equation.outvars)
        name = equation.primitive.name
        is_local = not traced.axes_of(equation.params) and not list(traced.inner_jaxprs(equation.params))
        if name == "jit":
            inner_cost, outputs = _cost_and_outputs(equation.params["jaxpr"], inputs, cost)
            total += inner_cost
        elif name == "cond":
            index, *operands = inputs
            costs = jnp.stack([_cost_and_outputs(branch, operands, cost)[0] for branch in equation.params["branches"]])
            total += costs.max() if index is None else costs[index]
        elif _is_short_loop(equation) and all(value is not None for value in inputs):  # as in `searchsorted`
            num_constants = len(inputs) - len(outputs)
            outputs = inputs[num_constants:]
            for _ in range(equation.params["length"]):
                inner_cost, outputs = _cost_and_outputs(
                    equation.params["jaxpr"], inputs[:num_constants] + outputs, cost
                )
                total += inner_cost
        elif name == "optimization_barrier":
            outputs = inputs
        elif not is_local:
            total += traced.total(jaxpr.replace(eqns=[equation]), cost)
        elif not equation.effects and all(value is not None for value in inputs):
            # The trace's shardings are of a mesh that does not exist.
            params = {key: None if key.endswith("sharding") else value for key, value in equation.params.items()}
            result = equation.primitive.bind(*inputs, **params)
            outputs = result if equation.primitive.multiple_results else [result]
        values.update(zip(equation.outvars, outputs, strict=True))
    return total, [value_of(atom) for atom in jaxpr.outvars]


def _is_short_loop(equation: traced.Equation) -> bool:
    """Whether this is a `scan` of few steps that has only constants and a carry."""
    if equation.primitive.name != "scan" or equation.params["length"] > LONGEST_LOOP:
        return False
    body = equation.params["jaxpr"].jaxpr
    pairs = zip([*equation.invars, *equation.outvars], [*body.invars, *body.outvars], strict=True)
    return all(outer.aval.shape == inner.aval.shape for outer, inner in pairs)
