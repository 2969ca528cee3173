"""`crossover_muon`, and the optimizers that `with_crossover` refuses. The oracle is optax on the whole batch."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from tests.cases import slow_except

RNG = np.random.default_rng(0)
NUMBERS = optax.contrib.MuonDimensionNumbers
PARAMS = {"w": RNG.standard_normal((24, 32), "f4"), "stack": np.ones((2, 8, 12), "f4"), "b": np.ones(5, "f4")}


def train(tx, grad, first, batches, n):
    """Return the mean weights after each batch: of n workers, or of a plain loop if n is 0."""

    def step(state, batch):
        updates, opt_state = tx.update(grad(state[0], batch), state[1], state[0])
        return (params := optax.apply_updates(state[0], updates), opt_state), params

    each, state = cj.per_worker(step, n, split=["batch"]) if n else step, (first, tx.init(first))
    history = jax.lax.scan(lambda *args: each(*args), cj.copies(state, n) if n else state, batches)[1]
    return jax.tree.map(lambda x: np.asarray(x.mean(1) if n else x), history)


def test_it_has_the_arguments_and_defaults_of_optax():
    ours, theirs = (inspect.signature(make).parameters for make in (cj.crossover_muon, optax.contrib.muon))
    assert [name for name in ours if name in theirs] == list(theirs)
    assert all((ours[name].default, ours[name].kind) == (each.default, each.kind) for name, each in theirs.items())


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"beta": 0.8, "nesterov": False, "weight_decay": 0.3, "adam_b1": 0.5, "adam_weight_decay": 0.1, "ns_steps": 3},
        {"muon_weight_dimension_numbers": {"w": None, "stack": NUMBERS(1, 2), "b": None}},
        {"muon_weight_dimension_numbers": lambda p: jax.tree.map(lambda x: NUMBERS(-2, -1) if x.ndim > 1 else None, p)},
    ],
    ids=["defaults", "numbers", "a tree of axes", "a function"],
)
def test_one_worker_trains_as_with_optax(options):
    batches = jax.tree.map(lambda x: RNG.standard_normal((4, 1, *x.shape), "f4"), PARAMS)

    def grad(params, batch):
        return jax.tree.map(lambda x, noise: x + noise[0], params, batch)

    found = train(cj.crossover_muon(0.1, **options), grad, PARAMS, batches, 1)
    expected = train(optax.contrib.muon(0.1, **options), grad, PARAMS, batches, 0)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-4), found, expected)


@pytest.mark.parametrize("n", slow_except([8, 3, 32], 8))
def test_the_mean_step_is_as_long_as_the_plain_loops_at_any_noise(n):
    """Each matrix has its own case: pure noise, equal gradients, a mixture, a low rank, and a thin shape."""
    rng, shape = np.random.default_rng(1), (32, 48)
    low_rank = np.outer(*(rng.standard_normal(length, "f4") for length in shape))
    signals = [np.zeros(shape, "f4"), *rng.standard_normal((2, *shape), "f4"), low_rank, np.zeros((300, 4), "f4")]
    noises = [1, 0, 8, 3, 1]
    batches = [x + size * rng.standard_normal((60, n, *x.shape), "f4") for x, size in zip(signals, noises, strict=True)]
    first = [np.zeros_like(x) for x in signals]
    found, expected = (
        train(make(0.01), lambda _, batch: [x.mean(0) for x in batch], first, batches, workers)
        for make, workers in ((cj.crossover_muon, n), (optax.contrib.muon, 0))
    )
    for ours, theirs in zip(found, expected, strict=True):
        lengths = [np.linalg.norm(np.diff(x[20:], axis=0), axis=(1, 2)).mean() for x in (ours, theirs)]
        assert lengths[0] == pytest.approx(lengths[1], rel=0.12)


def test_pure_gossip_is_refused():
    with pytest.raises(ValueError, match=r"`rank` must be None or at least 1, got 0.*crossover_sgd"):
        cj.crossover_muon(0.1, rank=0)


def by_own_norm(updates, _):
    return jax.tree.map(lambda g: g / (jnp.linalg.norm(g) + 1e-12), updates)


WARM_UP = optax.linear_schedule(0, 0.1, 1000)
ROLES = {
    "w": cj.Role("matrix", (0,), (1,)),
    "stack": cj.Role("matrix", (1,), (2,)),
    "b": cj.Role("elementwise", (), ()),
}
NORMALIZING = {
    "optax's Muon": optax.contrib.muon(0.1),
    "its orthogonalization": optax.masked(optax.contrib.scale_by_muon(), {"w": True, "stack": False, "b": False}),
    "our Muon": cj.muon(0.1, ROLES),
    "signs": optax.sign_sgd(WARM_UP),
    "LARS": optax.lars(WARM_UP, weight_decay=1e-4),
    "Fromage": optax.fromage(0.1),
    "Rprop": optax.rprop(0.1),
    "a user's": optax.chain(optax.stateless(by_own_norm), optax.sgd(0.1, momentum=0.9)),
}
LINEAR = {
    "momentum and decay": optax.chain(optax.add_decayed_weights(0.1), optax.sgd(WARM_UP, momentum=0.9)),
    "tight clipping": optax.chain(optax.clip(1e-4), optax.clip_by_global_norm(1e-3), optax.sgd(0.1)),
    "clipping by the weights": optax.chain(optax.adaptive_grad_clip(0.01), optax.sgd(0.1)),
    "noise": optax.noisy_sgd(0.1, key=0),
    "frozen": optax.set_to_zero(),
    "a corrected LARS": cj.gossip_lars(0.1, 8),
}


@pytest.mark.parametrize("name", NORMALIZING)
def test_an_optimizer_that_normalizes_one_workers_gradient_is_refused_also_while_tracing(name):
    with pytest.raises(ValueError, match=r"must not normalize.*crossover_muon"):
        jax.eval_shape(cj.with_crossover(NORMALIZING[name]).init, PARAMS)


@pytest.mark.parametrize("name", LINEAR)
def test_any_other_is_accepted(name):
    state = cj.with_crossover(LINEAR[name]).init(PARAMS)
    assert state.count == 0


@pytest.mark.parametrize("name", ["w", "b"])
def test_a_model_of_only_matrices_or_only_vectors_has_no_empty_array_which_orbax_would_refuse(name):
    assert all(x.size for x in jax.tree.leaves(jax.eval_shape(cj.crossover_muon(0.1).init, PARAMS[name])))
