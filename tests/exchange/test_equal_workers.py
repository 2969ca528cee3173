"""An exchange leaves equal workers as they are, and a single worker sends nothing."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.costs.compiled import collectives

FROZEN = optax.set_to_zero()
ALGORITHMS = {
    "overlapped": cj.crossover_sgd(FROZEN, 4, peers=3, wire="int8", overlap=True),
    "int4": cj.crossover_sgd(FROZEN, 4, peers=2, wire="int4"),
    "bfloat16": cj.crossover_sgd(FROZEN, 4, wire="bfloat16"),
    "multi_gossip": cj.mix_after(FROZEN, cj.multi_gossip(4)),
    "thirds": cj.d_psgd(FROZEN, 4),
    "switch": cj.crossover_sgd(FROZEN, 4, peers=2, table=topology.cycle),
    "unequal shares": cj.crossover_sgd(FROZEN, 4, pool=topology.star(4)),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.parametrize("num_devices", [1, 2, 4])
@pytest.mark.parametrize("size", [512, 2048])  # a simulation has other code for large leaves
def test_frozen_weights_keep_their_bits(name, num_devices, size):
    algorithm, weights = ALGORITHMS[name], np.random.default_rng(0).normal(size=size).astype(np.float32)
    workers = cj.on_devices(4, devices=jax.devices()[:num_devices])
    step = cj.per_worker(lambda state, t: algorithm.update(state[0], state[1], state[0], t), workers, replicated="t")
    state = cj.copies((weights, algorithm.init(weights)), workers)
    for t in range(3):
        state = step(state, np.int32(t))
    np.testing.assert_array_equal(state[0], np.tile(weights, (4, 1)))


def test_the_derivative_at_equal_workers_is_the_mixing_matrix():
    mix = jax.vmap(lambda x: cj.gossip(topology.ring(4), cj.whole())(x, 0), axis_name="worker")
    np.testing.assert_allclose(jax.jit(jax.jacrev(mix))(jnp.ones(4)), topology.ring(4).matrix(0), atol=1e-6)


@pytest.mark.parametrize("wire", ["float32", "bfloat16"])
def test_allreduce_adds_no_collective_to_one_worker_of_several_devices(wire):
    algorithm, mesh = (
        cj.allreduce_sgd(optax.sgd(1.0), wire=wire),
        cj.make_mesh(1, {"data": 2}, devices=jax.devices()[:2]),
    )
    step = cj.per_worker(lambda grad: algorithm.update(grad, algorithm.init(grad), 0 * grad, 0)[0], mesh, donate=False)
    grad = np.linspace(0, 1, 10, dtype=np.float32)
    assert not collectives(step.lower(cj.copies(grad, mesh)).compile().as_text())
    np.testing.assert_array_equal(step(cj.copies(grad, mesh))[0], -grad.astype(jnp.dtype(wire)).astype(np.float32))
