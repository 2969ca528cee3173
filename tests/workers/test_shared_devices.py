"""Several workers on each device, against numpy and against one device that simulates them all."""

import math
import re
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.experimental import io_callback

import crossover_jax as cj
from crossover_jax.costs.compiled import collectives

WORKERS = 12
X = np.random.default_rng(0).normal(size=(WORKERS, 2, 2 * WORKERS)).astype(np.float32)
SOURCES = np.random.default_rng(1).permutation(WORKERS).tolist()


def shared(num_devices, num_workers=WORKERS):
    return cj.on_devices(num_workers, jax.devices()[:num_devices])


def permute(sources):
    return lambda x: lax.ppermute(x, "worker", [(source, i) for i, source in enumerate(sources)])


COLLECTIVES = {
    "psum": lambda x: lax.psum(x, "worker"),
    "a large psum": lambda x: lax.psum(jnp.tile(x, (100, 1)), "worker"),
    "psum of a constant": lambda x: lax.psum(jnp.ones(2), "worker"),
    "psum over the user's own axis too": jax.vmap(lambda x: lax.psum(x, ("row", "worker")), axis_name="row"),
    "pmax and pmin": lambda x: (lax.pmax(x, "worker"), lax.pmin(x.argmax(), "worker")),
    "a large pmax": lambda x: lax.pmax(jnp.tile(x, (100, 1)), "worker"),
    "index and size": lambda x: (lax.axis_index("worker"), lax.axis_size("worker")),
    "all_gather": lambda x: lax.all_gather(x, "worker", axis=1),
    "tiled all_gather": lambda x: lax.all_gather(x, "worker", axis=1, tiled=True),
    "all_to_all": lambda x: lax.all_to_all(x.reshape(4, WORKERS), "worker", 1, 0),
    "tiled all_to_all": lambda x: lax.all_to_all(x, "worker", 1, 0, tiled=True),
    "psum_scatter": lambda x: lax.psum_scatter(x.reshape(4, WORKERS), "worker", scatter_dimension=1),
    "tiled psum_scatter": lambda x: lax.psum_scatter(x, "worker", scatter_dimension=1, tiled=True),
    "any permutation": permute(SOURCES),
    "a shift": permute(np.roll(range(WORKERS), 5).tolist()),
    "a permuted constant": lambda x: permute(SOURCES)(jnp.ones(2)),
    "a partial permutation": lambda x: lax.ppermute(x, "worker", [(0, 7), (7, 1), (2, 3)]),
    "in a loop": lambda x: lax.while_loop(
        lambda x: lax.pmean(x.sum(), "worker") < 99, lambda x: permute(SOURCES)(x + 1), x
    ),
}


@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_collective_reaches_all_workers_as_on_a_mesh(name):
    actual, expected = (cj.per_worker(COLLECTIVES[name], shared(n), donate=False)(X) for n in (3, WORKERS))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5, strict=True), actual, expected)


def elements_between_devices(compiled):
    """Of all permutes of the program, summed over the devices."""
    permutes = re.findall(r"\[([\d,]*)\]\S* collective-permute\(.*source_target_pairs=(\S+)", compiled.as_text())
    return sum(
        math.prod(map(int, shape.split(","))) * sum(a != b for a, b in re.findall(r"{(\d+),(\d+)}", pairs))
        for shape, pairs in permutes
    )


@pytest.mark.parametrize("sources", [SOURCES, np.roll(range(WORKERS), 1).tolist(), [i ^ 1 for i in range(WORKERS)]])
def test_only_messages_for_other_devices_leave_a_device(sources):
    compiled = cj.per_worker(permute(sources), shared(3), donate=False).lower(X).compile()
    np.testing.assert_array_equal(compiled(X), X[sources])
    num_remote = sum(i // 4 != source // 4 for i, source in enumerate(sources))
    assert elements_between_devices(compiled) == num_remote * X[0].size
    assert {name for name, count in collectives(compiled.as_text()).items() if count} <= {"collective-permute"}


def test_a_training_step_keeps_its_state_in_place_and_gathers_nothing():
    workers, tx = shared(4), cj.as_optax(cj.mix_after(optax.adam(0.1), cj.multi_gossip(WORKERS)))

    def step(state, x, key):
        w, optimizer_state = state
        grads = jax.grad(lambda w: jnp.tanh((x + jax.random.normal(key, x.shape)) @ w).sum())(w)
        updates, optimizer_state = tx.update(grads, optimizer_state, w)
        return (w + updates, optimizer_state), jax.random.key_data(key)

    w, batch = jnp.zeros((2 * WORKERS, 30)), X.reshape(2 * WORKERS, -1)
    results = []
    for where in (WORKERS, workers):
        run, state = cj.per_worker(step, where, "key", split="x"), cj.copies((w, tx.init(w)), where)
        for seed in range(2):
            state, keys = run(state, batch, jax.random.key(seed))
        results.append((state[1], keys))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-2), *results)
    assert [shard.data.shape for shard in state[0].addressable_shards] == [(3, *w.shape)] * 4
    assert run._cache_size() == 1
    with jax.set_mesh(workers.mesh):
        counts = collectives(run.lower(state, batch, jax.random.key(0)).compile().as_text())
    assert counts["all-gather"] == counts["all-to-all"] == 0


def test_jax_differentiates_through_the_step():
    def loss(x, workers):
        return jnp.sin(cj.per_worker(lambda x: cj.crossover(WORKERS)(x**2, 1), workers, donate=False)(x)).sum()

    np.testing.assert_allclose(jax.grad(loss)(X, shared(2)), jax.grad(loss)(X, WORKERS), atol=1e-5)


def test_batches_are_placed_by_blocks_of_workers():
    workers, batch = shared(3), np.arange(2.0 * WORKERS, dtype=np.float32)
    assert cj.local_part((WORKERS, 2), workers) == (slice(0, WORKERS), slice(0, 2))
    for placed in (cj.split(batch, workers), cj.from_local(batch.reshape(WORKERS, 2), workers)):
        assert placed.sharding == cj.abstract_copies(jnp.zeros(2), workers).sharding
        np.testing.assert_array_equal(placed.addressable_shards[1].data, batch[8:16].reshape(4, 2))


def test_what_cannot_be_spread_is_refused():
    with pytest.raises(ValueError, match=r"multiple of the 5 devices, got 12: pass `devices=jax.devices\(\)\[:4\]`"):
        shared(5)
    with pytest.raises(ValueError, match="`axis` must be 'worker', the one axis"):
        cj.per_worker(jnp.sin, shared(2), axis=("worker", "fast"))
    halves = np.arange(WORKERS).reshape(2, -1).tolist()
    with pytest.raises(ValueError, match=r"`psum` over axis 'worker' at .*test_shared_devices.py:\d+.* `make_mesh`"):
        cj.per_worker(lambda x: lax.psum(x, "worker", axis_index_groups=halves), shared(2)).trace(X)


def experts(x):
    weights = jnp.arange(24.0).reshape(2, 4, 3) * (1 + lax.axis_index("worker"))
    return jax.grad(lambda x: lax.ragged_dot(lax.pmean(x, "worker"), weights, jnp.array([1, 2])).sum())(x)


def callback(x):
    return jax.pure_callback(np.cos, x, lax.all_gather(x, "worker")[0])


@pytest.mark.parametrize("step", [experts, callback])
def test_a_single_worker_runs_what_vmap_cannot_map(step):
    x = X[:1, :, :6].reshape(1, 3, 4)
    np.testing.assert_allclose(cj.per_worker(step, 1, donate=False)(x), cj.per_worker(step, shared(1, 1))(x))


@pytest.mark.parametrize("sets_mesh", [False, True])
def test_callbacks_get_the_values_of_each_worker(sets_mesh):
    seen = []

    def step(x):
        io_callback(lambda index: seen.append(int(index)), None, lax.axis_index("worker"))
        jax.debug.callback(lambda index: seen.append(int(index)), lax.axis_index("worker"))
        return jax.pure_callback(np.cos, x, lax.pmean(x, "worker") + x, vmap_method="sequential")

    workers = shared(3)
    with jax.set_mesh(workers.mesh if sets_mesh else None):
        result = cj.per_worker(step, workers)(jax.device_put(X, jax.NamedSharding(workers.mesh, jax.P("worker"))))
    np.testing.assert_allclose(result, np.cos(X.mean(0) + X), atol=1e-5)
    jax.effects_barrier()
    assert sorted(seen) == sorted(2 * [*range(WORKERS)])


def test_a_step_runs_without_jit_and_inside_the_callers_jit_and_mesh():
    workers, x = shared(2, 4), np.arange(4.0)
    step = cj.per_worker(lambda x: lax.psum(x, "worker") + lax.axis_index("worker"), workers, donate=False)
    with jax.disable_jit():
        np.testing.assert_array_equal(step(x), 6 + x)
    for mesh in (None, workers.mesh):
        with jax.set_mesh(mesh):
            np.testing.assert_array_equal(jax.jit(step)(x), 6 + x)
            np.testing.assert_array_equal(step.trace(x).lower().compile()(x), 6 + x)


@pytest.mark.parametrize(
    ("num_workers", "advice"),
    [(12, r"range\(2\) for d in jax.local_devices\(host\)\[:3\]"), (10, r"\[:1\]"), (9, "multiple of the 2 hosts")],
)
def test_the_advised_devices_are_equally_many_on_each_host(num_workers, advice):
    with pytest.raises(ValueError, match=advice):
        cj.on_devices(num_workers, [types.SimpleNamespace(process_index=i // 4) for i in range(8)])


def test_a_bad_update_harms_no_other_worker_of_its_device():
    algorithm = cj.crossover_sgd(optax.sgd(1.0), 8)
    x = np.random.default_rng(0).normal(size=(8, 70)).astype(np.float32)
    step = cj.per_worker(lambda x, g: algorithm.update(g, algorithm.init(x), x, 0)[0], shared(2, 8), donate=False)
    bad, skipped = np.ones_like(x), np.ones_like(x)
    bad[5, 3], skipped[5] = np.nan, 0
    np.testing.assert_array_equal(step(x, bad), step(x, skipped))
