"""A stream treats all weights alike, also if the inner optimizer updates only in some calls."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.algorithms.optimizers import updates_in_some_calls
from crossover_jax.algorithms.outer_steps import as_inner
from tests.algorithms.test_diloco import PLACES, RATE, as_vectors, states, targets
from tests.algorithms.test_diloco_faults import trainer_of
from tests.algorithms.test_diloco_stream import EVERY, SEGMENT_OF

SGD = optax.sgd(1e-3)


def accumulating(optimizer, k, **options):
    return optax.MultiSteps(optimizer, k, **options).gradient_transformation()


def by_hand(k):
    """Accumulates with a counter that starts again, and without a remainder."""

    def update(grads, state, params=None):
        count, total = state[0] + 1, jax.tree.map(jnp.add, state[1], grads)
        zeros = optax.tree.zeros_like(total)
        return jax.lax.cond(count >= k, lambda: (total, (jnp.int32(0), zeros)), lambda: (zeros, (count, total)))

    return optax.GradientTransformation(lambda params: (jnp.int32(0), optax.tree.zeros_like(params)), update)


def renewing(k):
    """As SOAP: no update in the first call, and a preconditioner that is renewed in every k-th."""

    def update(grads, state, params=None):
        count, scale = state
        scale = jax.lax.cond(count % k == 0, lambda: optax.tree.norm(grads), lambda: scale)
        return jax.tree.map(lambda x: jnp.where(count == 0, 0, x / scale), grads), (count + 1, scale)

    return optax.GradientTransformation(lambda params: (jnp.int32(0), jnp.float32(1)), update)


def distances(inner, outer_optimizer, num_steps, **options):
    """How far each of 400 weights of φ has moved, by gradients of one."""
    algorithm = cj.diloco(inner, outer_optimizer, **options)
    train = trainer_of(algorithm, lambda params, *_: jnp.ones_like(params), 2, num_steps)
    return -np.asarray(train(jnp.zeros(400), jnp.zeros(2))[1].slow[0])


@pytest.mark.parametrize(("k", "stream"), [(20, False), (4, True), (10, True), (20, True), (40, True)])
def test_with_the_defaults_all_weights_move_as_far_as_the_updates_up_to_their_last_outer_step(k, stream):
    found = distances(accumulating(SGD, k), None, 810, stream=stream)
    expected = []
    for segment in range(20) if stream else [19]:
        updates = np.diff(np.arange(segment + 1, 811 - 2 * stream, 20) // k, prepend=0)
        momentum = np.convolve(updates, 0.5 ** np.arange(len(updates)))[: len(updates)]
        expected.append(1e-3 * (updates + 0.5 * momentum).sum())
    np.testing.assert_allclose(found, np.repeat(expected, 400 // len(expected)), rtol=0.01)
    assert found.min() > 0.9 * found.max()


@pytest.mark.parametrize(
    ("inner", "k", "every", "delay"),
    [
        (accumulating(SGD, 2), 2, 4, 1),
        (accumulating(SGD, 3), 3, 5, 3),
        (accumulating(SGD, 7), 7, 2, 1),
        (optax.chain(optax.sgd(1e-3 / 5), optax.apply_every(5)), 5, 10, 2),
        (cj.mix_after(optax.chain(by_hand(4), optax.sgd(1e-3 / 4)), cj.chain()), 4, 8, 2),
    ],
)
def test_no_accumulated_update_is_lost(inner, k, every, delay):
    found = distances(inner, optax.sgd(1.0), 63, every=every, stream=True, delay=delay, wire=None)
    calls = [range(segment + 1, 64 - delay, every)[-1] for segment in range(every)]
    np.testing.assert_allclose(found, np.repeat(1e-3 * (np.array(calls) // k), 400 // every), rtol=1e-5)


def test_a_segment_restarts_from_phi_when_it_leaves_and_then_takes_its_step():
    algorithm = cj.diloco(accumulating(optax.sgd(RATE), 2), optax.sgd(0.5), EVERY, stream=True, wire=None)
    target = targets(3)
    params, state = states(algorithm, PLACES["mesh"](3), target, 14)[-1]
    fast, slow, total, means = np.zeros(target.shape), np.zeros(target.shape[1]), 0, {}
    for t in range(14):
        total = total + (fast - target) / 2
        leaves, arrives = (
            (t >= 1) & (np.mod(t - 1, EVERY) == SEGMENT_OF),
            (t >= 2) & (np.mod(t - 2, EVERY) == SEGMENT_OF),
        )
        means[t], fast = leaves * (slow - fast).mean(0), np.where(leaves, slow, fast)
        if t % 2:
            fast, total = fast - RATE * total, 0
        step = 0.5 * arrives * means.get(t - 1, 0)
        fast, slow = fast - step, slow - step
    np.testing.assert_allclose(as_vectors(params), fast, atol=3e-6)
    np.testing.assert_allclose(as_vectors(state.slow)[0], slow, atol=3e-6)


PAUSING = {
    "skips what is not finite": accumulating(optax.adam(0.1), 4, should_skip_update_fn=optax.skip_not_finite),
    "k on a schedule": accumulating(SGD, lambda count: 2 + count // 10),
    "wrapped": optax.apply_if_finite(optax.chain(optax.clip_by_global_norm(1.0), accumulating(SGD, 4)), 3),
    "some leaves": optax.partition({"a": accumulating(SGD, 4), "b": SGD}, {"w": "a", "b": "b"}),
    "before momentum": optax.chain(optax.apply_every(4), optax.sgd(0.1, momentum=0.5)),
    "masked": optax.conditionally_mask(SGD, lambda count: count % 3 == 0),
    "by its learning rate": optax.sgd(lambda count: jnp.where(count % 3, 0.0, 0.1)),
}
STEADY = {
    "warm-up": optax.adamw(optax.warmup_cosine_decay_schedule(0.0, 0.1, 10, 100)),
    "ends at zero": optax.adam(lambda count: jnp.where(count > 100, 0.0, 0.1)),
    "by epochs": optax.sgd(lambda count: 0.1 * (count // 50 < 9)),
    "cyclic schedule": optax.sgd(lambda count: 0.1 / (1 + count % 10)),
    "skips what is not finite": optax.apply_if_finite(optax.adam(0.1), 3),
    "frozen leaves": optax.partition({"a": optax.adam(0.1), "b": optax.set_to_zero()}, {"w": "a", "b": "b"}),
    "noise": optax.noisy_sgd(0.1, key=0),
    "preconditioner": optax.chain(renewing(10), SGD),
    "muon": optax.contrib.muon(0.1),
    "gossip": cj.crossover_sgd(cj.gossip_adamw(0.1, 8), 8),
    "local SGD": cj.local_sgd(optax.adam(0.1), 4),
}


@pytest.mark.parametrize(
    ("inner", "pauses"),
    [pytest.param(x, table is PAUSING, id=name) for table in (PAUSING, STEADY) for name, x in table.items()],
)
def test_the_traced_optimizer_tells_whether_it_pauses(inner, pauses):
    algorithm, found = as_inner(inner), []

    def step(params, t):
        found.append(updates_in_some_calls(lambda x: algorithm.update(params, x, params, t), algorithm.init(params)))

    jax.make_jaxpr(step, axis_env=[("worker", 8)])({"w": jnp.ones((8, 8)), "b": jnp.ones(8)}, 0)
    assert found == [pauses]


def test_a_short_period_warns_only_if_it_overwrites_much():
    def trace(inner, num_workers, **options):
        algorithm = cj.diloco(inner, stream=True, **options)
        jax.make_jaxpr(lambda x: algorithm.update(x, algorithm.init(x), x, 0), axis_env=[("worker", num_workers)])(1.0)

    with pytest.warns(UserWarning, match="`every` should be at least 8 with .* got 4: 50% of the inner steps are over"):
        trace(SGD, 2, every=4)
    assert distances(SGD, optax.sgd(1.0), 400, every=4, stream=True).mean() == pytest.approx(0.5 * 0.4, rel=0.02)
    with warnings.catch_warnings(action="error"):
        trace(SGD, 2, every=8)
        trace(SGD, 2, every=4, delay=1)
        trace(SGD, 1, every=4)
        trace(accumulating(SGD, 2), 2, every=4)
