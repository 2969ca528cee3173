"""`crossover_adamw` and `with_crossover`. Their oracles are optax, and numpy."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj

TARGET = np.linspace(-1, 1, 600, dtype=np.float32).reshape(20, 30)
PARAMS = {"w": np.zeros_like(TARGET), "b": np.ones(3, np.float32)}


def make_step(tx):
    def step(state, noise):
        params, opt_state = state
        grads = {"w": params["w"] - TARGET + noise, "b": params["b"]}
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    return step


def train(tx, workers, steps=6, state=None, params=PARAMS):
    n = workers if isinstance(workers, int) else workers.shape["worker"]
    state, step = state or cj.copies((params, tx.init(params)), workers), cj.per_worker(make_step(tx), workers)
    for noise in np.random.default_rng(0).standard_normal((steps, n, *TARGET.shape), np.float32):
        state = step(state, noise)
    return state


def test_it_has_the_arguments_and_defaults_of_optax():
    ours, theirs = (inspect.signature(make).parameters.values() for make in (cj.crossover_adamw, optax.adamw))
    described = [[(each.name, each.default, each.kind) for each in arguments] for arguments in (ours, theirs)]
    assert described[0][: len(theirs)] == described[1]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"b1": 0.5, "b2": 0.8, "eps": 0.1, "eps_root": 0.2, "weight_decay": 0.3, "mask": {"w": False, "b": True}},
        {"nesterov": True, "mu_dtype": jnp.bfloat16},
    ],
    ids=["defaults", "numbers", "momentum"],
)
def test_one_worker_trains_as_with_optax(options):
    found, expected = (train(make(0.1, **options), 1)[0] for make in (cj.crossover_adamw, optax.adamw))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), found, expected)


@pytest.mark.parametrize(("num_workers", "overlap"), [(4, True), (8, False), (9, True)])
def test_rounding_costs_nothing_and_the_mean_is_the_plain_loops(num_workers, overlap):
    def measure(wire):
        found = np.asarray(train(cj.with_crossover(optax.sgd(0.1), overlap=overlap, wire=wire), num_workers)[0]["w"])
        np.testing.assert_allclose(found.mean(0), expected, atol=1e-5)  # the gradient is linear
        return found.std(0).mean()

    expected = PARAMS["w"]
    for noise in np.random.default_rng(0).standard_normal((6, num_workers, *TARGET.shape), np.float32):
        expected = expected - 0.1 * (expected - TARGET + noise.mean(0))
    assert measure("int8") == pytest.approx(measure(None), rel=0.02)


def test_rank_0_has_no_all_reduce():
    pure = cj.crossover_adamw(0.01, rank=0)
    step = jax.make_jaxpr(lambda *args: pure.update(*args, step=0), axis_env=[("worker", 16)])
    assert "psum" not in str(step(PARAMS, pure.init(PARAMS), PARAMS))


def test_a_stored_state_trains_on_with_four_times_the_workers(tmp_path):
    ocp = pytest.importorskip("orbax.checkpoint")
    tx = cj.crossover_adamw(optax.cosine_decay_schedule(0.1, 100))
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "state", train(tx, 8))
        checkpointer.wait_until_finished()
        restored = checkpointer.restore(tmp_path / "state", cj.abstract_copies((PARAMS, tx.init(PARAMS)), 8))
    assert np.abs(cj.mean_over_workers(restored[0])["w"] - TARGET).mean() > 0.15
    params, _ = train(tx, 32, steps=94, state=cj.resize(restored, cj.overlap_matrix(8, 32)))
    assert np.abs(cj.mean_over_workers(params)["w"] - TARGET).mean() < 0.04
    assert np.std(np.asarray(params["w"]), axis=0).max() < 0.01


def test_pretrained_weights_with_outliers_keep_the_workers_together():
    """The scale of a block follows its largest weight, beside which int8 cannot show what training changes."""
    params = {"w": np.where(np.arange(600).reshape(20, 30) % 50, 0, np.float32(-8192)), "b": PARAMS["b"]}

    def spread(tx):
        return np.std(np.asarray(train(tx, 16, steps=30, params=params)[0]["w"])[:, params["w"] == 0], axis=0).mean()

    sgd = optax.chain(optax.clip(1.0), optax.sgd(0.01))
    exact = spread(cj.as_optax(cj.crossover_sgd(sgd, 16, peers=3, overlap=True)))
    assert spread(cj.with_crossover(sgd, rank=0)) == pytest.approx(exact, rel=0.05)
    assert spread(cj.as_optax(cj.crossover_sgd(sgd, 16, peers=3, overlap=True, wire="int8"))) > 2 * exact


@pytest.mark.parametrize("tx", [cj.crossover_adamw(0.1), cj.with_crossover(optax.sgd(0.1))], ids=["adamw", "sgd"])
def test_outside_a_step_of_workers_the_error_says_what_to_do(tx):
    with pytest.raises(ValueError, match=r"'worker'.*per_worker"):
        jax.jit(tx.update)(PARAMS, tx.init(PARAMS), PARAMS)


@pytest.mark.parametrize(
    "name", ["adamw", "rmsprop", "lamb", "adagrad", "adabelief", "adadelta", "adafactor", "adan", "lion", "yogi"]
)
def test_an_adaptive_optimizer_is_refused_also_beside_a_momentum(name):
    with pytest.raises(ValueError, match=r"too short.*crossover_adamw"):
        cj.with_crossover(optax.chain(optax.clip(1.0), getattr(optax, name)(0.1), optax.trace(0.9))).init(PARAMS)


@pytest.mark.parametrize("how", ["leaves", "partition"])
def test_frozen_weights_are_not_sent(how):
    sgd, labels = optax.sgd(0.1), {"w": "keep", "b": "train"}
    tx = cj.with_crossover(sgd, leaves=lambda name: name == "b")
    if how == "partition":
        tx = optax.partition({"train": cj.with_crossover(sgd), "keep": sgd}, labels)
    np.testing.assert_allclose(train(tx, 4)[0]["w"], train(sgd, 4)[0]["w"], atol=1e-6)
