"""Code that was written for a mesh of its own, replayed without it. The oracle is the same code under that mesh."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

from crossover_jax.trainer.tasks.model_mesh import find_model_mesh, without_mesh

POSITIONS = np.linspace(0, 1, 6, dtype=np.float32)
MESH = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("fsdp",))


@jax.jit
def with_table(x):
    return jnp.sin(lax.with_sharding_constraint(x, P("fsdp")) + POSITIONS)


AROUND_A_TABLE = {
    "checkpoint": jax.checkpoint(with_table),
    "checkpoint twice": jax.checkpoint(lambda x: jax.checkpoint(with_table)(x) * x),
    "checkpoint in a scan": lambda x: lax.scan(lambda x, _: (jax.checkpoint(with_table)(x), None), x, length=2)[0],
    "scan": lambda x: lax.scan(lambda x, _: (with_table(x), None), x, length=2)[0],
    "conditional": lambda x: lax.cond(x[0] > 0, with_table, jnp.cos, x),
}


@pytest.mark.parametrize("name", AROUND_A_TABLE)
def test_a_jitted_function_may_close_over_an_array(name):
    def loss(x):
        return AROUND_A_TABLE[name](x).sum()

    x = np.arange(1.0, 7.0, dtype=np.float32)
    with jax.set_mesh(MESH):
        expected, mesh = jax.jit(jax.grad(loss))(x), find_model_mesh(x)
    np.testing.assert_allclose(jax.jit(jax.grad(without_mesh(loss, mesh)))(x), expected, atol=1e-6)
