"""Every habit of a loop with every algorithm. All workers learn one target, so each of them must end there."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from tests.algorithms.test_diloco import PLACES

WORKERS, BAD, EVERY = 4, 1, 8
NESTEROV = optax.sgd(0.7, momentum=0.5, nesterov=True)
ALGORITHMS = {
    "crossover": lambda o: cj.crossover_sgd(o, WORKERS),
    "during": lambda o: cj.mix_during(o, cj.crossover(WORKERS)),
    "with momentum": lambda o: cj.mix_with_momentum(optax.chain(optax.trace(0.3), o), cj.crossover(WORKERS)),
    "every": lambda o: cj.mix_after(o, cj.every(2, cj.crossover(WORKERS))),
    "sgp": lambda o: cj.sgp(o, WORKERS),
    "ring": lambda o: cj.d_psgd(o, WORKERS),
    "local sgd": lambda o: cj.local_sgd(o, 2),
    "relative": lambda o: cj.mix_relative(o, cj.crossover(WORKERS), 3, overlap=True),
    "rounded average": lambda o: cj.mix_relative(o, cj.average(wire="int8")),
    "relative, no renewal": lambda o: cj.mix_relative(o, cj.crossover(WORKERS)),
    "diloco": lambda o: cj.diloco(o, every=EVERY),
    "diloco, streamed": lambda o: cj.diloco(o, every=EVERY, stream=True),
    "diloco, exact": lambda o: cj.diloco(o, every=EVERY, wire=None),
    "diloco, accumulated": lambda o: cj.diloco(optax.MultiSteps(o, 2), every=EVERY, stream=True),
    "outer": lambda o: cj.outer(o, NESTEROV, cj.average(), EVERY),
    "outer, overlap": lambda o: cj.outer(o, optax.sgd(0.5), cj.crossover(WORKERS), EVERY, overlap=True),
    "outer, relative": lambda o: cj.outer(o, NESTEROV, cj.crossover(WORKERS), EVERY, relative=True),
    "outer, streamed": lambda o: cj.outer(o, NESTEROV, cj.crossover(WORKERS, stream=4), 1),
}
IN_CI = ("diloco", "diloco, streamed")
CASES = [
    *(pytest.param(name, "simulated", marks=() if name in IN_CI else pytest.mark.slow) for name in ALGORITHMS),
    pytest.param("diloco, streamed", "mesh", marks=pytest.mark.slow),
    pytest.param("diloco", "mesh", marks=pytest.mark.slow),
    pytest.param("diloco", "shared devices", marks=pytest.mark.slow),
    pytest.param("diloco, streamed", "shared devices", marks=pytest.mark.slow),
]
FRESH, LOADED, TARGET = np.random.default_rng(0).normal(size=(3, 48)).astype(np.float32)
MASK = np.float32([-np.inf, 0, np.inf])
NOBODY, ONE = np.zeros(WORKERS, bool), np.arange(WORKERS) == BAD


def weights(w):
    return {"w": jnp.asarray(w), "mask": jnp.asarray(MASK)}


def chosen(condition, new, old):
    return jax.tree.map(functools.partial(jnp.where, condition), new, old)


class Loop:
    """Two steps around `as_optax`: a plain one, and one in which a worker may be undone or reset."""

    def __init__(self, name, place):
        self.tx, self.where = cj.as_optax(ALGORITHMS[name](optax.sgd(0.2))), PLACES[place](WORKERS)
        self.plain = cj.per_worker(self.step, self.where)
        self.eventful = cj.per_worker(self.step_with_events, self.where)

    def step(self, state, target, scale):
        params, own = state
        grads = {"w": scale * (params["w"] - target), "mask": jnp.zeros(3)}
        updates, own = self.tx.update(grads, own, params)
        return optax.apply_updates(params, updates), own

    def step_with_events(self, state, target, scale, is_undone, is_reset):
        params, own = chosen(is_undone, state, self.step(state, target, scale))
        return params, chosen(is_reset, self.tx.init(params), own)

    def begin(self):
        return cj.copies((weights(FRESH), self.tx.init(weights(FRESH))), self.where)

    def run(self, state, num_steps, *events, scale=1.0, spread=0.0):
        """With a `spread`, each worker has a target of its own."""
        targets = np.float32(TARGET + spread * np.random.default_rng(1).normal(size=(WORKERS, len(TARGET))))
        scales = np.broadcast_to(np.float32(scale), WORKERS)
        for _ in range(num_steps):
            state = (self.eventful if events else self.plain)(state, targets, scales, *events)
        return state

    def placed(self, tree):
        """Arrays of numpy, as a checkpoint has them, where the state lies."""
        shardings = [x.sharding if x.committed else None for x in jax.tree.leaves(self.begin())]
        return jax.tree.structure(tree).unflatten(jax.device_put(jax.tree.leaves(tree), shardings))


loop_of = functools.cache(Loop)


def with_one_worker_of(other, state):
    return jax.tree.map(lambda new, old: np.concatenate([old[:BAD], new[BAD : BAD + 1], old[BAD + 1 :]]), other, state)


def not_finite(loop, state):
    return loop.run(state, 1, scale=np.where(ONE, np.nan, 1))


def undone(loop, state):
    return loop.run(loop.run(state, 1, ONE, NOBODY), 20, NOBODY, NOBODY)


def undone_then_another_step(loop, state):
    return loop.run(state, 1, ONE, NOBODY)


def one_reset_in_the_step(loop, state):
    return loop.run(loop.run(state, 1, NOBODY, ONE), 20, NOBODY, NOBODY)


def all_reset(loop, state):
    return loop.placed(jax.device_get((state[0], jax.vmap(loop.tx.init)(state[0]))))


def one_reset(loop, state):
    return loop.placed(with_one_worker_of(jax.device_get(loop.begin()), jax.device_get(state)))


def one_restored(loop, state):
    earlier = jax.tree.map(np.array, state)
    return loop.placed(with_one_worker_of(earlier, jax.device_get(loop.run(state, 11, spread=1.0))))


def one_edited(loop, state):
    return state[0] | {"w": state[0]["w"] * np.float32(np.where(ONE, 2, 1))[:, None]}, state[1]


HABITS = [not_finite, undone, undone_then_another_step, one_reset_in_the_step]
HABITS += [all_reset, one_reset, one_restored, one_edited]


def assert_all_have(state, w, atol):
    np.testing.assert_allclose(state[0]["w"], np.tile(w, (WORKERS, 1)), atol=atol)
    np.testing.assert_array_equal(state[0]["mask"], np.tile(MASK, (WORKERS, 1)))


@pytest.mark.parametrize("habit", HABITS, ids=lambda habit: habit.__name__)
@pytest.mark.parametrize(("name", "place"), CASES)
def test_after_any_habit_all_workers_reach_the_target(name, place, habit):
    loop = loop_of(name, place)
    state = loop.run(loop.begin(), EVERY - 1, spread=1.0)  # the next step is an outer one
    state = loop.run(habit(loop, state), 30 * EVERY)
    assert_all_have(state, TARGET, atol=2e-3)
    assert len(set(state[1].count.tolist())) == 1


@pytest.mark.parametrize("num_steps", [0, 1, 11], ids=["before the first step", "after one", "later"])
@pytest.mark.parametrize(("name", "place"), CASES)
def test_loaded_weights_stay_without_a_gradient(name, place, num_steps):
    loop = loop_of(name, place)
    state = loop.run(loop.begin(), num_steps, scale=0)
    state = loop.run(cj.load_weights(*state, weights(LOADED)), 3 * EVERY, scale=0)
    assert_all_have(state, LOADED, atol=1e-6)


@pytest.mark.parametrize(("name", "place"), CASES)
def test_a_state_that_is_copied_or_restored_goes_on_bit_for_bit(name, place):
    loop = loop_of(name, place)
    expected = jax.device_get(loop.run(loop.begin(), 20, spread=1.0))
    params, own = loop.run(loop.begin(), 3, spread=1.0)
    state = loop.run((jax.tree.map(jnp.copy, params), own), 8, spread=1.0)
    state = loop.run(loop.placed(jax.device_get(state)), 9, spread=1.0)
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(state), expected)
