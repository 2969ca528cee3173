"""Counts the bytes that an algorithm sends per step, from its jaxpr."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import crossover_jax as cj
from crossover_jax._jaxpr.evaluation import bind, evaluate
from crossover_jax._jaxpr.reading import Equation, Program, bodies, named_axes, open_jaxpr, total_cost
from crossover_jax.costs import traced
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import algorithm_definition, algorithm_keys

PyTree = Any
FEWEST_ROUNDS = 8
MAX_UNROLLED_LENGTH = 32  # scans of at most this many iterations are unrolled
NUM_STEPS = 100_800  # over which an unknown schedule is averaged: a multiple of most periods


def wire_bytes_per_step(algorithm: cj.Algorithm, params: PyTree, config: Plan) -> float:
    """Count the bytes that a worker sends per step, averaged over workers and the first rounds.

    Averages over at least eight rounds, and until a reference is renewed and every exchange period has ended.
    """
    cycle = algorithm_definition(config).cycle
    if cycle is None:
        return float(bytes_by_step(algorithm, params, config.num_workers, NUM_STEPS).mean())
    every, period = cycle(algorithm_keys(config))
    num_steps = period * math.ceil(FEWEST_ROUNDS * every / period)
    return float(bytes_by_step(algorithm, params, config.num_workers, num_steps).mean())


def trace_update(algorithm: cj.Algorithm, params: PyTree, num_workers: int) -> Program:
    """Trace one worker's update on a mesh, with the step number as its first argument.

    Byte counts and digests share this trace.
    """
    leaves, structure = jax.tree.flatten(params)
    shapes = tuple(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves)
    return _trace_update_cached(algorithm.init, algorithm.update, structure, shapes, num_workers)


@functools.lru_cache(maxsize=1)
def _trace_update_cached(
    init: Callable, update: Callable, structure: Any, shapes: tuple[jax.ShapeDtypeStruct, ...], num_workers: int
) -> Program:
    """Trace an algorithm's update for parameters of these shapes, and cache the latest jaxpr."""

    def step_first(step: jax.Array, params: PyTree, state: PyTree) -> PyTree:
        return update(params, state, params, step)

    params = jax.tree.unflatten(structure, shapes)
    state = jax.eval_shape(init, params)
    return traced.trace_worker(step_first, np.int32(0), params, state, axes={"worker": num_workers})


def bytes_by_step(algorithm: cj.Algorithm, params: PyTree, num_workers: int, num_steps: int) -> np.ndarray:
    """Count the bytes that a worker sends in each of the first steps of any algorithm, from one trace.

    If a conditional depends only on the step number, the branch that it takes is counted. For any other conditional,
    the branch that sends the most is counted.

    The body of a `while` loop counts once.

    >>> import optax
    >>> bytes_by_step(cj.local_sgd(optax.sgd(0.1), 3), jnp.zeros(100), num_workers=4, num_steps=6)
    array([  0.,   0., 600.,   0.,   0., 600.])
    """
    trace = trace_update(algorithm, params, num_workers)
    unknown = [None] * (len(open_jaxpr(trace).invars) - 1)
    cost = functools.partial(traced.sent_bytes, "worker", num_workers)

    def sent(step: jax.Array) -> jax.Array:
        return jnp.asarray(_cost_and_outputs(trace, [step, *unknown], cost)[0])

    return np.asarray(jax.jit(jax.vmap(sent))(np.arange(num_steps, dtype=np.int32)), np.float64)


def _cost_and_outputs(
    program: Program, arguments: Sequence[Any], cost: Callable[[Equation], float]
) -> tuple[jax.Array | float, list[Any]]:
    """Partially evaluate a jaxpr on its known arguments, and return its cost and its outputs.

    None stands for a value that is unknown.
    """
    costs: list[Any] = [0.0]  # a cost is an array only if it depends on the step

    def call(body: Program, inputs: Sequence[Any]) -> list[Any]:
        return evaluate(body, inputs, apply)

    def apply(equation: Equation, *inputs: Any) -> Sequence[Any]:
        name, is_known = equation.primitive.name, all(value is not None for value in inputs)
        if name == "jit":
            return call(equation.params["jaxpr"], inputs)
        if name == "optimization_barrier":
            return inputs
        if is_known and _is_short_loop(equation):  # as in `searchsorted`
            num_constants = len(inputs) - len(equation.outvars)
            carry = inputs[num_constants:]
            for _ in range(equation.params["length"]):
                carry = call(equation.params["jaxpr"], [*inputs[:num_constants], *carry])
            return carry
        if name == "cond":
            index, *operands = inputs
            branch_costs = jnp.stack([_cost_and_outputs(branch, operands, cost)[0] for branch in bodies(equation)])
            costs.append(branch_costs.max() if index is None else branch_costs[index])
        elif named_axes(equation) or bodies(equation):
            costs.append(total_cost(equation, cost))
        elif is_known and not equation.effects:
            # The trace's shardings are of a mesh that does not exist.
            return bind(equation, *inputs, **{key: None for key in equation.params if key.endswith("sharding")})
        return [None] * len(equation.outvars)

    outputs = call(program, arguments)
    return sum(costs), outputs


def _is_short_loop(equation: Equation) -> bool:
    """Whether this is a `scan` of few steps that has only constants and a carry."""
    if equation.primitive.name != "scan" or equation.params["length"] > MAX_UNROLLED_LENGTH:
        return False
    body = open_jaxpr(equation.params["jaxpr"])
    pairs = zip([*equation.invars, *equation.outvars], [*body.invars, *body.outvars], strict=True)
    return all(outer.aval.shape == inner.aval.shape for outer, inner in pairs)
