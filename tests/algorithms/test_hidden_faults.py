"""Faults of a user's loop that an algorithm must not hide, or turn into a wrong model. The oracle is the plain loop."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj

N, STEPS = 4, 70
SGD = optax.sgd(0.1)
OPTIMIZERS = {
    "one call": lambda: cj.crossover_adamw(0.1),
    "sgd": lambda: cj.with_crossover(SGD, overlap=False),
    "allreduce": lambda: cj.as_optax(cj.allreduce_sgd(SGD, wire="int8")),
    "diloco": lambda: cj.as_optax(cj.diloco(SGD, every=10)),
    "streamed": lambda: cj.as_optax(cj.diloco(SGD, every=10, stream=True)),
    "outer": lambda: cj.as_optax(cj.outer(SGD, optax.sgd(0.7, momentum=0.5), cj.crossover(N), every=10)),
    "zero_nans": lambda: cj.with_crossover(optax.chain(optax.zero_nans(), SGD)),
}
FIRST = np.zeros(20, np.float32)


@functools.cache
def make_step(name, is_mesh=False):
    tx, workers = OPTIMIZERS[name](), cj.make_mesh(N, devices=jax.devices()[:N]) if is_mesh else N

    def step(state, target):
        updates, opt_state = tx.update(state[0] - target, state[1], state[0])
        return state[0] + updates, opt_state

    return tx, workers, cj.per_worker(step, workers)


def train(name, bad_steps=(), bad_workers=slice(None), *, is_mesh=False, start=(FIRST, FIRST), num_steps=STEPS):
    """Train towards 1 from `start`: the parameters, and those that `init` gets."""
    tx, workers, step = make_step(name, is_mesh)
    state = cj.copies((start[0], tx.init(start[1])), workers)
    for t in range(num_steps):
        targets = np.ones((N, 20), np.float32)
        targets[bad_workers, 3] = np.nan if t in bad_steps else 1
        state = step(state, targets)
    return state


@pytest.mark.parametrize("name", ["one call", "sgd", "allreduce", "diloco", "streamed"])
def test_a_gradient_that_stays_nan_shows_in_the_model_but_sixteen_in_a_row_do_not(name):
    for first in (0, 20):
        assert np.isnan(cj.final_model(*train(name, range(first, STEPS)))).all()
    params, state = train(name, [*range(15, 31), *range(32, 48)], 1)
    assert np.abs(params - 1).max() < 0.5
    assert state.count.tolist() == [STEPS] * N


def test_the_nan_shows_at_the_same_step_on_a_mesh_and_inside_a_scan():
    tx, _, step = make_step("sgd")
    targets = np.ones((32, N, 20), np.float32)
    targets[:, 1] = np.nan
    first = cj.copies((FIRST, tx.init(FIRST)), N)
    in_scan = jax.lax.scan(lambda state, x: (new := step(state, x), jnp.isnan(new[0]).any(1)), first, targets)[1]
    assert np.argwhere(in_scan).tolist() == [[31, 1]]
    for num_steps in (31, 32):
        params, _ = train("sgd", range(32), 1, is_mesh=True, num_steps=num_steps)
        np.testing.assert_array_equal(np.isnan(params).any(1), in_scan[num_steps - 1])


def test_a_nan_that_the_optimizer_removes_is_no_fault():
    np.testing.assert_allclose(train("zero_nans", range(STEPS))[0][:, 4:], 1, atol=0.02)


@pytest.mark.parametrize("name", ["diloco", "streamed", "outer"])
def test_parameters_that_are_replaced_before_the_first_step_train_as_those_of_init(name):
    loaded = np.linspace(2, 5, 20, dtype=np.float32)
    found, expected = (train(name, start=(loaded, x), num_steps=12) for x in (FIRST, loaded))
    jax.tree.map(np.testing.assert_array_equal, found, expected)


def test_parameters_that_are_replaced_by_unequal_ones_do_not_keep_dilocos_workers_apart():
    tx = OPTIMIZERS["diloco"]()
    step = cj.per_worker(lambda state: (lambda u, s: (state[0] + u, s))(*tx.update(state[0], state[1], state[0])), N)
    for _ in range(2):  # also if the loop begins again with the same step
        state = np.float32(np.arange(N)[:, None] + FIRST), cj.copies(tx.init(FIRST), N)
        for _ in range(10):
            state = step(state)
        cj.check_copies(state[1].algorithm.slow)


@pytest.mark.parametrize("wire", [None, "int8"])
def test_allreduce_stays_equal_if_loss_scaling_gives_one_worker_its_old_state_back(wire):
    adam = optax.adam(optax.linear_schedule(0.1, 0.01, 12))
    targets = np.ones((N, 12, 20), np.float32)
    targets[1, 2] = targets[3, 5] = np.inf

    def run(tx, targets):
        def step(state, target):
            updates, opt_state = tx.update(state[0] - target, state[1], state[0])
            keep = functools.partial(jnp.where, jnp.isfinite(target).all())
            return jax.tree.map(keep, (state[0] + updates, opt_state), state), None

        return jax.lax.scan(step, (FIRST, tx.init(FIRST)), targets)[0][0]

    found = cj.per_worker(functools.partial(run, cj.as_optax(cj.allreduce_sgd(adam, wire=wire))), N, donate=False)(
        targets
    )
    cj.check_copies(found)
    np.testing.assert_allclose(found[0], run(adam, targets.mean(0)), rtol=1e-4)


GRADIENT_SCALES = {  # of each element of a leaf, in which small and large gradients are neighbours
    "an output with a weight of 1e-5": np.tile([1, 1e-5], (64, 1)),
    "a vocabulary with rare rows": np.tile(1 / (1 + np.random.default_rng(0).permutation(20000))[:, None], (1, 4)),
    "scanned layers": np.array([1, 1e-4, 0.1, 1e-5, 1, 1e-3])[:, None, None] * np.ones((6, 5, 8)),
    "features of unlike scales": np.logspace(-2, 3, 48)[None] * np.ones((16, 1)),
    "one huge element": np.where(np.arange(300) == 7, 1e4, 0.1),
}


@pytest.mark.parametrize("name", GRADIENT_SCALES)
def test_adam_learns_from_small_gradients_in_int8_as_in_the_plain_loop(name):
    rng = np.random.default_rng(0)
    scales = GRADIENT_SCALES[name].astype(np.float32)
    target, adam = rng.uniform(0.5, 1, scales.shape).astype(np.float32), optax.adam(0.05, b1=0.5)
    shifts = np.float32([-0.1, 0.1, -0.2, 0.2])

    def run(tx, shift):
        def step(state, _):
            updates, opt_state = tx.update(scales * (state[0] - target - shift), state[1], state[0])
            return (state[0] + updates, opt_state), None

        return jax.lax.scan(step, (0 * target, tx.init(0 * target)), length=60)[0][0]

    found = cj.per_worker(functools.partial(run, cj.as_optax(cj.allreduce_sgd(adam, wire="int8"))), N, donate=False)(
        shifts
    )
    cj.check_copies(found)
    assert np.sqrt(np.mean(np.square(found[0] - run(adam, 0.0)))) < 0.02
    assert np.abs(found[0] - target).max() < 0.1
