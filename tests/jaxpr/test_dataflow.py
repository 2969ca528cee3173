"""A result counts as a copy of an argument exactly if it has the argument's values."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from crossover_jax._jaxpr.dataflow import copied_arguments

X, Y = np.random.default_rng(0).normal(size=(2, 3, 3)).astype(np.float32)
CHANGES = {
    "nothing": lambda x, y: (x, y),
    "swap": lambda x, y: (y, x),
    "sum": lambda x, y: (x + y, y),
    "transpose": lambda x, y: (x.T, y.T.T),
    "rounding": lambda x, y: (x.astype(jnp.bfloat16).astype(x.dtype), y[None][0]),
}
AROUND = {
    "checkpoint": jax.checkpoint,
    "jit": jax.jit,
    "vmap": lambda change: lambda x, y: [z[:, 0] for z in jax.vmap(change, 1, 1)(x[:, None], y[:, None])],
    "cond": lambda change: lambda x, y: lax.cond(x.sum() < 100, change, change, x, y),
    "loop": lambda change: lambda x, y: lax.fori_loop(0, (x.sum() < 100).astype(int), lambda _, z: change(*z), (x, y)),
    "carried": lambda change: lambda x, y: lax.scan(lambda z, _: (change(*z), None), (x, y), length=1)[0],
    "stacked": lambda change: lambda x, y: [z[0] for z in lax.map(lambda z: change(*z), (x[None], y[None]))],
}


@pytest.mark.parametrize("around", AROUND)
@pytest.mark.parametrize("change", CHANGES)
def test_an_argument_is_followed_through_transformations(change, around):
    function = AROUND[around](CHANGES[change])
    sources = copied_arguments(jax.make_jaxpr(function)(X, Y))
    is_kept = [np.array_equal(result, argument) for result, argument in zip(function(X, Y), (X, Y), strict=True)]
    assert [source == position for position, source in enumerate(sources)] == is_kept
