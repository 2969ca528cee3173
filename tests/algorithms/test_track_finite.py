"""`track_finite` shows which updates an algorithm skipped, and changes nothing else."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj

WORKERS = 4
SGD = optax.sgd(0.1, momentum=0.9)
TRACKED = optax.chain(SGD, cj.track_finite())
PULL = cj.topology.pull(WORKERS, 3, seed=1).transpose()
ALGORITHMS = {
    "after": lambda o: cj.mix_after(o, cj.average()),
    "during": lambda o: cj.mix_during(o, cj.average()),
    "with momentum": lambda o: cj.mix_with_momentum(o, cj.average()),
    "relative": lambda o: cj.mix_relative(o, cj.average(), 2),
    "push-sum": lambda o: cj.push_sum(o, PULL, cj.whole()),
    "outer": lambda o: cj.outer(o, optax.sgd(0.5), cj.average(), every=2),
    "allreduce": cj.allreduce_sgd,
}
# [steps, workers]: whose gradient is not finite.
BAD = np.array([[0, 1, 0, 0], [0, 0, 0, 0], [0, 1, 1, 0], [0, 0, 0, 1]], bool)


def train(algorithm, bad=BAD, workers=WORKERS):
    """Parameters and state after each step, `[workers, steps, ...]`."""

    def step(carry, grads, t):
        params, state = carry
        carry = algorithm.update(grads, state, params, t)
        return carry, carry

    params = jnp.arange(3.0)
    grads = np.where(bad.T[..., None], np.nan, np.arange(12.0).reshape(WORKERS, 1, 3)).astype(np.float32)
    carry = cj.copies((params, algorithm.init(params)), workers)
    return cj.per_worker(cj.period(step, len(bad)), workers, replicated=(2,))(carry, grads, 0)[1]


def assert_skipped(state, skipped):
    np.testing.assert_array_equal(optax.tree.get(state, "last_finite").T, ~skipped)
    np.testing.assert_array_equal(optax.tree.get(state, "total_notfinite").T, skipped.cumsum(0))


@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_algorithm_records_what_each_worker_skipped(name):
    _, state = train(ALGORITHMS[name](TRACKED))
    all_skip = np.broadcast_to(BAD.any(1, keepdims=True), BAD.shape)
    assert_skipped(state, all_skip if name == "allreduce" else BAD)


def test_on_a_mesh_it_changes_no_parameter():
    mesh = cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])
    params, state = train(cj.crossover_sgd(optax.chain(cj.track_finite(), SGD), WORKERS), workers=mesh)
    assert_skipped(state, BAD)
    np.testing.assert_array_equal(params, train(cj.crossover_sgd(SGD, WORKERS), workers=mesh)[0])


def test_inside_multi_steps_it_records_steps_that_only_accumulate():
    _, state = train(cj.mix_after(optax.MultiSteps(TRACKED, 2), cj.average()))
    assert_skipped(state, BAD)


def test_in_the_outer_optimizer_it_records_outer_steps():
    overflows = optax.chain(optax.scale_by_schedule(lambda t: jnp.where(t == 0, jnp.inf, -1.0)), cj.track_finite())
    _, state = train(cj.outer(SGD, overflows, cj.average(), every=2), bad=np.zeros_like(BAD))
    assert optax.tree.get(state, "last_finite").tolist() == [[True, False, False, True]] * WORKERS
    assert optax.tree.get(state, "total_notfinite").tolist() == [[0, 1, 1, 1]] * WORKERS


def test_it_is_no_momentum_of_a_scalar_parameter():
    algorithm = cj.mix_with_momentum(optax.chain(optax.sgd(0.1), cj.track_finite()), cj.average())
    with pytest.raises(ValueError, match="must keep momentum"):
        algorithm.init(jnp.zeros(()))


@pytest.mark.parametrize(
    ("workers", "last_finite", "total"),
    [
        (4, [True, True, True, False], [0, 2, 1, 1]),
        (2, [True, False], [2, 1]),
        (3, [True, True, False], [2, 2, 1]),
        (8, [True] * 6 + [False] * 2, [0, 0, 2, 2, 1, 1, 1, 1]),
    ],
)
def test_a_resized_worker_has_the_worst_record_of_those_it_is_made_from(workers, last_finite, total):
    algorithm = ALGORITHMS["push-sum"](TRACKED)
    state = cj.copies(algorithm.init(jnp.zeros(3)), WORKERS)
    state = optax.tree.set(state, last_finite=jnp.asarray(~BAD[-1]), total_notfinite=jnp.asarray(BAD.sum(0)))
    resized = cj.resize(state, cj.overlap_matrix(WORKERS, workers))
    assert optax.tree.get(resized, "last_finite").tolist() == last_finite
    assert optax.tree.get(resized, "total_notfinite").tolist() == total
