"""Gossip along any graph, and over links that lose messages, against numpy's `W @ x`."""

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.exchange.failures import lossy_gossip
from crossover_jax.topology.pool import check_pool

N = 6
RNG = np.random.default_rng(0)
LINKS = np.triu(RNG.random((N, N)) < 0.4, 1) | np.eye(N, k=1, dtype=bool)
UNDIRECTED = topology.metropolis(LINKS | LINKS.T)
DIRECTED = sum(share * np.eye(N)[RNG.permutation(N)] for share in (0.1, 0.2, 0.3)) + 0.4 * np.eye(N)
X = RNG.normal(size=(N, 7)).astype(np.float32)
WORKERS = {
    "simulated": lambda: N,
    "mesh": lambda: cj.make_mesh(N, devices=jax.devices()[:N]),
    "shared": lambda: cj.on_devices(N, jax.devices()[:2]),
}


def on(workers, mix):
    return cj.per_worker(lambda x, step: mix(x, step), WORKERS[workers](), replicated=["step"], donate=False)


@pytest.mark.parametrize("workers", WORKERS)
def test_matrices_mix_as_in_numpy(workers):
    matrices = [UNDIRECTED, DIRECTED, topology.star(N).matrix(0), topology.torus(N).matrix(0)]
    mix = on(workers, cj.gossip(topology.Pool.from_matrix(matrices), cj.whole(), topology.cycle))
    for step, W in enumerate(matrices):
        np.testing.assert_allclose(mix(X, np.int32(step)), W @ X, atol=1e-6)


@pytest.mark.parametrize("pool", [topology.Pool.from_matrix(UNDIRECTED), topology.exponential(N)])
def test_lost_messages_leave_a_doubly_stochastic_part_of_the_graph_on_any_devices(pool):
    mixes = {name: on(name, lossy_gossip(pool, 0.3)) for name in WORKERS}
    others, arrived = ~np.eye(N, dtype=bool), []
    for step in range(600):
        W = pool.matrix(step % pool.num_rounds)
        left = np.asarray(mixes["simulated"](np.eye(N, dtype=np.float32), np.int32(step)))
        np.testing.assert_allclose([left.sum(0), left.sum(1)], 1, atol=1e-6)
        np.testing.assert_allclose(left[others], np.where(left > 0, W, 0)[others], atol=1e-6)
        arrived.append((left > 0)[others & (W > 0)])
        if step < 6:
            for name in ("mesh", "shared"):
                np.testing.assert_allclose(mixes[name](X, np.int32(step)), left @ X, atol=1e-6)
    np.testing.assert_allclose(np.mean(arrived, 0), 0.7, atol=0.07)  # 3.7 standard errors
    assert any(0 < of_step.mean() < 1 for of_step in arrived)


def test_lost_messages_keep_the_mean_when_quantized():
    mixed = on("simulated", lossy_gossip(topology.ring(N), 0.3, wire="int4"))(X, np.int32(1))
    assert np.abs(mixed - X).max() > 0.1
    np.testing.assert_allclose(mixed.mean(0), X.mean(0), atol=1e-6)


def test_what_cannot_work_is_refused():
    with pytest.raises(ValueError, match="directed graph with unequal weights"):
        lossy_gossip(topology.Pool.from_matrix(DIRECTED), 0.1)
    with pytest.raises(ValueError, match=r"Pool\.from_matrix"):
        check_pool(UNDIRECTED)
