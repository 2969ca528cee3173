"""Leaves of one shape share kernels, and still get the results that each would get alone."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._jaxpr.reading import equations
from crossover_jax.algorithms import sketches
from crossover_jax.backends import stacks
from tests.cases import slow_except

N = 3
SHAPES = [(24, 16), (), (16,), (24, 16), (0, 2), (16,), (24, 16), (), (0, 2), (24, 16), (24, 16)]
SPECS = [P("fsdp"), P(), P(), P("fsdp"), P(), P(), P(None, "fsdp"), P(), P(), P("fsdp"), P("fsdp")]
FROZEN = 9


def train(workers, specs=None):
    """Return the state after three steps, in which each leaf has its own scale, noise and zeros."""
    rng = np.random.default_rng(0)
    params = [jnp.asarray(rng.normal(size=shape) * 3.0**-i, jnp.float32) for i, shape in enumerate(SHAPES)]
    tx = optax.chain(cj.clip_by_global_norm(1.0), cj.crossover_adamw(0.01, rank=2, specs=specs))

    def step(state, grads):
        params, opt_state = state
        params[3] = params[3] * (np.arange(16) > 0)[None]
        grads = [None if i == FROZEN else 0 * x + g for i, (x, g) in enumerate(zip(params, grads, strict=True))]
        updates, opt_state = tx.update(grads, opt_state, params)
        return [x if u is None else x + u for x, u in zip(params, updates, strict=True)], opt_state

    state = params, tx.init(params)
    places = specs and cj.state_specs(state, params, specs)
    state, each = cj.copies(state, workers, specs=places), cj.per_worker(step, workers, out_specs=places)
    for _ in range(3):
        noise = [rng.standard_normal((N, *shape), np.float32) for shape in SHAPES]
        state = each(state, [2**i * (x + i / 4) for i, x in enumerate(noise)])
    return jax.device_get(jax.tree.map(lambda x: x if x.size else np.zeros(x.shape), state))  # JAX cannot fetch those


@pytest.fixture(scope="module")
def one_by_one():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stacks, "MAX_LEAF", 0)
        return train(N)


@pytest.mark.parametrize("where", slow_except(["simulated", "Auto", "Explicit"], "simulated", "Auto"))
def test_stacks_change_no_result(where, one_by_one):
    if where == "simulated":
        found = train(N)
    else:
        devices = np.reshape(jax.devices()[: 2 * N], (N, 2))
        found = train(Mesh(devices, ("worker", "fsdp"), axis_types=(AxisType[where],) * 2), SPECS)
    for (path, x), y in zip(jax.tree.leaves_with_path(found), jax.tree.leaves(one_by_one), strict=True):
        # A worker's devices cut other segments, and so have other peers. Adam's state does not depend on those.
        if where == "simulated" or any(name in str(path) for name in ("'mu'", "'nu'", "signal", "sketches")):
            x, y = np.float32(x), np.float32(y)
            np.testing.assert_allclose(x, y, atol=0.01 * np.abs(y).max(initial=0), err_msg=str(path))
    for x, y in zip(found[0], one_by_one[0], strict=True):
        np.testing.assert_allclose(x.mean(0), y.mean(0), atol=1e-4)


def test_matmuls_and_loops_do_not_grow_with_the_number_of_leaves():
    def count(num_layers):
        params = num_layers * [jnp.ones((64, 64)), jnp.ones((64, 48)), jnp.ones(64)]
        tx = optax.chain(cj.clip_by_global_norm(1.0), cj.crossover_adamw(0.1))
        program = jax.make_jaxpr(tx.update, axis_env=[("worker", 8)])(params, tx.init(params), params)
        names = [equation.primitive.name for equation in equations(program)]
        return [names.count(name) for name in ("dot_general", "scan", "reduce_sum", "reduce_max")]

    assert count(2) == count(5)


@pytest.mark.parametrize("shape", [(40_001,), (20_003, 3), (2, 30_000)])
def test_a_long_thin_leaf_gets_the_sketch_of_a_matmul_without_its_memory(shape, monkeypatch):
    x = jax.random.normal(jax.random.key(0), shape)
    program = jax.jit(sketches.sketch_leaf).lower(x).compile()
    assert program.memory_analysis().temp_size_in_bytes < 4 * x.nbytes
    monkeypatch.setattr(sketches, "MAX_FOLDING", 2**30)
    np.testing.assert_allclose(program(x), sketches.sketch_leaf(x), atol=1e-3)


def test_a_loop_without_jit_compiles_nothing_after_its_first_steps(caplog):
    tx, params = cj.gossip_adamw(0.1, 2), 2 * [jnp.ones((2, 3, 4))]
    state, update = jax.vmap(tx.init)(params), jax.vmap(tx.update, axis_name="worker")
    for is_warm in (False, False, True):
        with jax.log_compiles(is_warm):
            _, state = update(params, state, params)
    assert caplog.messages == []


def test_a_moment_that_overflows_in_float16_spoils_only_its_own_update():
    tx, grads = cj.scale_by_gossip_adam(4), [jnp.full(3, x, jnp.float16) for x in (1.0, 300.0)]
    updates, _ = jax.jit(tx.update)(grads, tx.init(grads))
    assert [bool(jnp.isnan(x).all()) for x in updates] == [False, True]
