"""The default gossip after shocks, with restored workers and with accumulation. The oracle is numpy's mean."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax._jaxpr.reading import bodies, equations, named_axes
from crossover_jax.algorithms.default import estimate_distance
from crossover_jax.topology.pairs import pairs
from tests.cases import slow_except

SHAPES = {"matrix": (48, 40), "vector": (7,)}
FORMS = {
    "eight": (8, {}),
    "five": (5, {}),
    "blocking six": (6, {"overlap": False, "rank": 1}),
    "a stream for TPUs": (12, {"stream": 2, "all_pairs": False}),
    "two in int4": (2, {"wire": "int4"}),
    "three in 16 bits": (3, {"wire": "bfloat16"}),
    "four unrounded": (4, {"wire": "float32"}),
}


def draw(rng, *leading, scale=1.0):
    return {name: np.float32(scale) * rng.standard_normal((*leading, *shape), "f4") for name, shape in SHAPES.items()}


def make_step(tx):
    def step(state, grads):
        updates, opt_state = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    return step


class Run:
    """Workers that descend along random gradients of a given size, beside the sum of those in float64."""

    def __init__(self, form, seed=0):
        self.n, self.tx, self.step = self.compile(form)
        self.rng = np.random.default_rng(seed)
        first = draw(self.rng)
        self.state = cj.copies((first, self.tx.init(first)), self.n)
        self.set_weights(self.weights)

    @staticmethod
    @functools.cache
    def compile(form):
        n, options = FORMS[form]
        tx = cj.with_crossover(optax.sgd(1.0), **options)
        return n, tx, cj.per_worker(make_step(tx), n, donate=False)

    @property
    def weights(self):
        return jax.tree.map(np.array, self.state[0])

    def set_weights(self, weights):
        self.state, self.mean = (weights, self.state[1]), jax.tree.map(lambda x: x.mean(0, np.float64), weights)

    def restore(self, worker, state):
        self.state = jax.tree.map(lambda x, old: jnp.asarray(x).at[worker].set(old[worker]), self.state, state)
        self.set_weights(self.weights)

    def train(self, steps, scale=1e-3):
        for _ in range(steps):
            grads = draw(self.rng, self.n, scale=scale)
            self.state = self.step(self.state, grads)
            self.mean = jax.tree.map(lambda x, g: x - g.mean(0, np.float64), self.mean, grads)
        return self

    def check(self, spread, error=1e-5):
        for name, x in self.weights.items():
            np.testing.assert_allclose(x.mean(0, np.float64), self.mean[name], atol=error)
            assert x.std(0).max() < spread


def first_worker(function):
    return lambda x, rng: np.concatenate([function(x[:1], rng).astype("f4"), x[1:]])


SHOCKS = {
    "new weights on all": lambda x, rng: np.broadcast_to(rng.standard_normal(x.shape[1:], "f4"), x.shape),
    "other weights on each": lambda x, rng: rng.standard_normal(x.shape, "f4"),
    "new weights on one": first_worker(lambda x, rng: rng.standard_normal(x.shape)),
    "zeros on one": first_worker(lambda x, rng: 0 * x),
    "one element on one": first_worker(lambda x, rng: x + 4 * (np.arange(x.size) == 3).reshape(x.shape)),
    "a power of two on one": first_worker(lambda x, rng: x + 1),
}


@pytest.mark.parametrize(("steps_before", "scale"), [(0, 1e-3), (20, 1e-3), (100, 0.0)])
@pytest.mark.parametrize("shock", SHOCKS)
@pytest.mark.parametrize("form", slow_except(list(FORMS), "eight", "five", "blocking six", "two in int4"))
def test_after_a_shock_the_mean_is_kept_and_workers_agree_again(form, shock, steps_before, scale):
    run = Run(form).train(steps_before, scale)
    run.set_weights(jax.tree.map(lambda x: SHOCKS[shock](x, run.rng), run.weights))
    run.train(5, scale).check(spread=np.inf)  # while codes wrap around
    # A stream sees a single element less often, and the grid shrinks in between.
    run.train(400 if "stream" in FORMS[form][1] else 120, scale).check(spread=6e-3)


@pytest.mark.parametrize("form", ["eight", "five", "blocking six"])
def test_the_grid_follows_a_rate_that_jumps_and_falls(form):
    run = Run(form)
    for scale in 1e-5, 1e-1, 1e-4:
        run.train(60, scale).check(spread=5 * scale)


@pytest.mark.parametrize("form", ["eight", "five", "blocking six"])
@pytest.mark.parametrize("age", ["one step", "twenty steps", "the first state", "another run"])
def test_a_restored_worker_leaves_the_mean_as_it_is(form, age):
    run, other = Run(form), Run(form, seed=1).train(30, scale=0.1)
    first, early, late = run.state, run.train(10, scale=0.1).state, run.train(19).state
    run.train(1)
    run.restore(1, {"one step": late, "twenty steps": early, "the first state": first, "another run": other.state}[age])
    run.train(2).check(spread=np.inf)
    run.train(80).check(spread=6e-3)


@pytest.mark.parametrize("form", ["eight", "five"])
@pytest.mark.parametrize("fault", ["is always restored", "has NaN weights", "has NaN gradients"])
def test_the_others_still_agree_beside_a_worker_that_stays_broken(form, fault):
    run = Run(form).train(5)
    stuck = run.state
    if fault == "has NaN weights":
        run.restore(0, (jax.tree.map(lambda x: np.nan * x, stuck[0]), stuck[1]))
    for _ in range(60):
        grads = draw(run.rng, run.n, scale=1e-3)
        grads["vector"][0] *= np.nan if fault == "has NaN gradients" else 1
        run.state = run.step(run.state, grads)
        if fault == "is always restored":
            run.restore(0, stuck)
    # Without an exchange, the spread would be 8e-3.
    assert all(x[1:].std(0).mean() < 2.5e-3 for x in run.weights.values())


@pytest.mark.parametrize(("before", "after"), [("eight", "five"), ("five", "eight")])
def test_another_number_of_workers_goes_on_with_the_same_mean(before, after):
    old, run = Run(before).train(20), Run(after)
    run.state = cj.resize(old.state, cj.overlap_matrix(old.n, run.n))
    run.mean = old.mean
    run.train(1).check(spread=6e-3)
    run.train(20).check(spread=6e-3)


@pytest.mark.parametrize("form", ["eight", "five"])
def test_the_distance_is_estimated_to_a_factor_of_two(form):
    state = Run(form).train(30).state
    assert 0.5 < estimate_distance(state)[0] / cj.consensus_distance(state[0]) < 2


@pytest.mark.parametrize("form", slow_except(["five", "eight", "blocking six"], "five"))
def test_a_mesh_agrees_with_the_simulation(form):
    simulated, run = Run(form).train(8), Run(form)
    mesh = cj.make_mesh(run.n, devices=jax.devices()[: run.n])
    run.state = jax.device_put(run.state, jax.NamedSharding(mesh, jax.P("worker")))
    step = cj.per_worker(make_step(run.tx), mesh)
    run.step = lambda *args: jax.block_until_ready(step(*args))
    for name, x in run.train(8).weights.items():  # a last bit may move a code by one unit
        np.testing.assert_allclose(x, simulated.weights[name], atol=2e-4)
        assert np.abs(x - simulated.weights[name]).mean() < 1e-5


ON_A_MESH = {
    "muon": cj.crossover_muon(1e-3),
    "micro-batches": cj.with_crossover(optax.MultiSteps(optax.sgd(1e-3), 2).gradient_transformation()),
}


@pytest.mark.parametrize("name", slow_except(ON_A_MESH, "micro-batches"))
def test_a_mesh_agrees_with_the_simulation_for_other_optimizers(name):
    def train(workers):
        tx, rng = ON_A_MESH[name], np.random.default_rng(0)
        first = draw(rng)
        state, step = cj.copies((first, tx.init(first)), workers), cj.per_worker(make_step(tx), workers)
        for _ in range(8):
            state = jax.block_until_ready(step(state, draw(rng, 4)))
        return np.concatenate([np.ravel(np.array(x) - first[key]) for key, x in state[0].items()])

    found, expected = train(cj.make_mesh(4, devices=jax.devices()[:4])), train(4)
    assert np.linalg.norm(found - expected) < 0.01 * np.linalg.norm(expected)


@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("n", [2, 3, 4, 6, 7, 10, 16, 24, 33, 130])
def test_workers_meet_in_pairs_that_connect_all(n, is_dense):
    pool = pairs(n, is_dense=is_dense)
    partners = pool.receive_from[:, 0]
    assert (np.take_along_axis(partners, partners, 1) == np.arange(n)).all()
    if is_dense:
        met = np.sort(np.where(partners == np.arange(n), -1, partners), axis=0)[n % 2 :]
        np.testing.assert_array_equal(met.T, [np.delete(np.arange(n), i) for i in range(n)])
    product = functools.reduce(np.matmul, (pool.matrix(t % len(partners)) for t in range(6 * n.bit_length())))
    assert np.linalg.norm(product - 1 / n, 2) < 0.05


def descend(tx, n, grad, first, batches):
    """Return the weights of n workers after all batches, or of a plain loop if n is 0."""

    def step(state, batch):
        return make_step(tx)(state, grad(state[0], batch)), None

    each, state = cj.per_worker(step, n, split=["batch"]) if n else step, (first, tx.init(first))
    return np.asarray(jax.lax.scan(lambda *args: each(*args), cj.copies(state, n) if n else state, batches)[0][0])


ROWS = np.geomspace(1, 1e-4, 32, dtype="f4")[:, None]
SCALES = {  # the curvature and the noise of each weight, its start, and how often it has a gradient
    "rows of unlike curvature": (ROWS, np.sqrt(ROWS), 0, 1),
    "rows of unlike noise": (1, ROWS, 0, 1),
    "rare rows": (1, 1, 0, np.sqrt(ROWS)),
    "a large offset in one row": (1, 1, 1000 * (ROWS == 1), 1),
    "a mask of -1e9 in one row": (ROWS < 1, ROWS < 1, -1e9 * (ROWS == 1), 1),
}


@pytest.mark.parametrize("n", slow_except([4, 8], 4))
def test_sgd_on_unlike_scales_ends_as_the_plain_loop(n):
    rng = np.random.default_rng(0)
    noise, chance = rng.standard_normal((300, 8, 32, 24), "f4"), rng.random((300, 8, 32, 1), "f4")
    sgd = optax.sgd(optax.cosine_decay_schedule(0.3, 300))

    @functools.partial(jax.jit, static_argnums=0)
    def run(n, curvature, spread, start, frequency):
        def step(state, noise, chance):
            grads = (chance < frequency[None]) * ((curvature * (state[0] - start - 1))[None] + spread[None] * noise)
            return make_step(tx)(state, grads.mean(0)), None

        tx = cj.with_crossover(sgd) if n else sgd
        each, state = cj.per_worker(step, n, split=[1, 2]) if n else step, (start, tx.init(start))
        state = jax.lax.scan(lambda s, b: each(s, *b), cj.copies(state, n) if n else state, (noise, chance))[0]
        errors = state[0].reshape(-1, *start.shape) - start[None] - 1  # of each worker's own weights
        return jnp.mean((curvature * frequency)[None] * errors**2)

    for name, values in SCALES.items():
        values = [np.broadcast_to(x, (32, 24)).astype("f4") for x in values]
        assert run(n, *values) < 1.3 * run(0, *values), name


def list_collectives(program):
    return [each.primitive.name for each in equations(program) if named_axes(each) and each.invars]


@pytest.mark.parametrize(
    "tx",
    [
        cj.crossover_adamw(0.1),
        cj.crossover_muon(0.1),
        cj.with_crossover(optax.chain(cj.clip_by_global_norm(1.0), cj.gossip_adamw(0.1, 8))),
        cj.with_crossover(optax.sgd(0.1, momentum=0.9)),
    ],
    ids=["adamw", "muon", "clipped", "momentum"],
)
def test_a_step_has_two_collectives(tx):
    params = draw(np.random.default_rng(0))
    trace = jax.make_jaxpr(functools.partial(tx.update, step=0), axis_env=[("worker", 8)])
    assert list_collectives(trace(params, tx.init(params), params)) == ["all_to_all", "psum"]


@pytest.mark.parametrize("every", [3, lambda count: 2 + count % 2], ids=["a number", "a schedule"])
def test_micro_batches_send_nothing(every):
    tx = cj.with_crossover(optax.MultiSteps(optax.sgd(1.0), every).gradient_transformation())
    mesh, params = cj.make_mesh(4, devices=jax.devices()[:4]), draw(np.random.default_rng(0))
    state = cj.abstract_copies((params, tx.init(params)), mesh)
    program = cj.per_worker(make_step(tx), mesh).trace(state, state[0]).jaxpr
    (choice,) = (
        each
        for each in equations(program)
        if each.primitive.name == "cond" and any(map(list_collectives, bodies(each)))
    )
    assert sorted(map(list_collectives, bodies(choice))) == [[], ["all_to_all", "psum"]]
    assert list_collectives(program) == ["all_to_all", "psum"]


def test_accumulation_trains_as_whole_batches_do():
    def make_adamw():
        return optax.chain(cj.clip_by_global_norm(1.0), cj.gossip_adamw(0.05, 4))

    noise, first = np.random.default_rng(0).standard_normal((60, 4, 16, 12), "f4"), np.ones((16, 12), "f4")
    accumulating = cj.with_crossover(optax.MultiSteps(make_adamw(), 3).gradient_transformation())
    found = descend(accumulating, 4, lambda w, x: w + x[0], first, noise)
    whole = noise.reshape(20, 3, 4, 16, 12).mean(1)
    expected = descend(cj.with_crossover(make_adamw()), 4, lambda w, x: w + x[0], first, whole)
    np.testing.assert_allclose(found, expected, atol=3e-3)
    assert np.abs(found - first).mean() > 0.5
