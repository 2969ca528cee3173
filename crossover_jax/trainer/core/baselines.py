"""Published baselines, implemented from their equations for comparison: NoLoCo and DES-LOC."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.algorithms.algorithm import match_shapes
from crossover_jax.backends.cpu_hosts import InTurn

PyTree = Any


class NoLoCoState(NamedTuple):
    inner: PyTree
    slow: PyTree  # φ, the parameters after the last outer step
    momentum: PyTree


def noloco(
    optimizer: optax.GradientTransformation, mix: cj.Mix, every: int, learning_rate: float, momentum: float
) -> cj.Algorithm:
    """Create NoLoCo: after every `every` local steps, workers take an outer momentum step with their gossip peers.

    That step is m <- μ m − η WΔ + η (Wφ − φ), φ <- φ + m, θ <- φ, with Δ = φ − θ.

    W is one exchange of both Δ and φ: two models per period, where `crossover_jax.outer` sends one. In the paper, `mix`
    averages pairs (`pairs`). All parameters must be floating-point.

    Reference: NoLoCo, arXiv:2506.10911, and the authors' code, which uses the same η for both terms.

    >>> algorithm = noloco(optax.sgd(1.0), cj.average(), every=1, learning_rate=0.5, momentum=0.5)
    >>> x, grads = jnp.zeros(4), jnp.arange(4.0)
    >>> state = jax.vmap(algorithm.init)(x)
    >>> jax.vmap(algorithm.update, in_axes=(0, 0, 0, None), axis_name="worker")(grads, state, x, 0)[0].tolist()
    [-0.75, -0.75, -0.75, -0.75]
    """
    local = cj.mix_after(optimizer, cj.chain())

    def init(params):
        slow = jax.tree.map(jnp.copy, params)  # without a copy, a loop would donate one buffer twice
        return NoLoCoState(local.init(params), slow, jax.tree.map(jnp.zeros_like, params))

    def outer_step(trees, count):
        fast, slow, m = trees
        delta = jax.tree.map(jnp.subtract, slow, fast)
        mixed, mean_delta = mix((slow, delta), count)
        m = jax.tree.map(
            lambda m, d, w, x: momentum * m - learning_rate * d + learning_rate * (w - x), m, mean_delta, mixed, slow
        )
        slow = jax.tree.map(jnp.add, slow, m)
        return slow, slow, m

    outer_step_if_due = cj.every(every, outer_step)

    def update(grads, state, params, step, **extra):
        params, inner = local.update(grads, state.inner, params, step, **extra)
        params, slow, m = outer_step_if_due((params, state.slow, state.momentum), step)
        return params, NoLoCoState(inner, slow, m)

    return cj.Algorithm(init, update)


def pairs(num_workers: int, pool_size: int, seed: int = 0) -> topology.Pool:
    """Draw rounds of random pairs of workers, which average their models. Raises `ValueError` for an odd number.

    >>> pairs(2, pool_size=1).matrix(0).tolist()
    [[0.5, 0.5], [0.5, 0.5]]
    """
    if num_workers % 2:
        raise ValueError(f"`num_workers` must be even for pairs, got {num_workers}.")
    rng = np.random.default_rng([seed, num_workers, pool_size])
    receive_from = np.empty((pool_size, 1, num_workers), int)
    for row in receive_from[:, 0]:
        a, b = rng.permutation(num_workers).reshape(2, -1)
        row[a], row[b] = b, a
    return topology.Pool.from_peers(receive_from, 0.5)


def des_loc(
    optimizer: optax.GradientTransformation, mix: cj.Mix, every: int, first_every: int, second_every: int
) -> cj.Algorithm:
    """Create DES-LOC: local Adam that mixes parameters every `every` steps, and each moment at a multiple of that.

    x <- W x, m <- W m, v <- W v, where W is one call of `mix`. Each of the three counts its own exchanges and passes
    that count to `mix` as the step. Periods of 3 and 6 send 1 + 1/3 + 1/6 times the bytes of x alone. Raises
    `ValueError` if the optimizer's state has no `mu` and `nu`.

    Reference: DES-LOC, arXiv:2505.22549, where W is the average over all workers.

    >>> algorithm = des_loc(optax.adam(0.1), cj.average(), every=1, first_every=3, second_every=6)
    >>> algorithm.init(jnp.zeros(3))[0].mu.tolist()
    [0.0, 0.0, 0.0]
    """
    local = cj.mix_after(optimizer, cj.every(every, mix))
    moment_mixes = {"mu": cj.every(every * first_every, mix), "nu": cj.every(every * second_every, mix)}

    def field_name(path: tuple) -> str:
        return jax.tree_util.keystr(path[-1:], simple=True)

    def init(params):
        state = local.init(params)
        subtrees = jax.tree.leaves_with_path(state, is_leaf=match_shapes(params))
        if missing := moment_mixes.keys() - {field_name(path) for path, _ in subtrees}:
            raise ValueError(f"`optimizer` must keep `mu` and `nu`, as AdamW does, got one without {min(missing)}.")
        return state

    def update(grads, state, params, step, **extra):
        in_turn = InTurn()
        new_params, state = in_turn(lambda grads: local.update(grads, state, params, step, **extra), grads)
        is_moment = match_shapes(params)

        def mix_moment(path: tuple, x: PyTree) -> PyTree:
            return (
                in_turn(moment_mixes[field_name(path)], x, step)
                if is_moment(x) and field_name(path) in moment_mixes
                else x
            )

        return new_params, jax.tree.map_with_path(mix_moment, state, is_leaf=is_moment)

    return cj.Algorithm(init, update)
