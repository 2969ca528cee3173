"""What other programs ask of `per_worker`: AllReduce from their weights, one scalar, and batches of any shape."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import crossover_jax as cj

WORKERS = 4
TX = cj.as_optax(cj.allreduce_sgd(optax.adam(0.1)))
X = np.random.default_rng(0).normal(size=(WORKERS, 2, 3)).astype(np.float32)
PLACES = {
    "simulated": lambda: WORKERS,
    "mesh": lambda: cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS]),
    "shared": lambda: cj.on_devices(WORKERS, jax.devices()[:2]),
}
everywhere = pytest.mark.parametrize("place", PLACES)


def init(key):
    params = {"w": jax.random.normal(key, (3,))}
    return {"params": params, "optimizer": TX.init(params), "mean": jnp.zeros(3)}


def train_step(state, x, key):
    grads = jax.grad(lambda p: jnp.sin((x + state["mean"][None] + jax.random.normal(key)) @ p["w"]).sum())(
        state["params"]
    )
    updates, optimizer = TX.update(grads, state["optimizer"], state["params"])
    return {"params": optax.apply_updates(state["params"], updates), "optimizer": optimizer, "mean": x.mean(0)}


def in_a_scan(state, x, key):
    return lax.scan(lambda state, key: (train_step(state, x, key), None), state, jax.random.split(key))[0]


@pytest.mark.each_value_once
@everywhere
@pytest.mark.parametrize("step", [train_step, in_a_scan, jax.jit(train_step)])
def test_allreduce_names_different_weights_and_nothing_else_that_differs(step, place):
    workers = PLACES[place]()
    state = cj.copies(init(jax.random.key(0)), workers) | {"mean": X[:, 0]}
    cj.check_copies(cj.per_worker(step, workers, "key", donate=False)(state, X, jax.random.key(1))["params"])
    state["params"] = {"w": np.float32([[0] * 3, [0] * 3, [1] * 3, [0] * 3])}
    with pytest.raises(ValueError, match="leaf 'params/w' of argument 'state' differs between workers 0 and 2"):
        cj.per_worker(step, workers, "key", donate=False)(state, X, key=jax.random.key(1))
    state = cj.copies(cj.mean_over_workers(state), workers)  # as the error advises
    cj.check_copies(cj.per_worker(step, workers, "key", donate=False)(state, X, jax.random.key(1))["params"])


@pytest.mark.parametrize(
    "key_of", [lambda key: key, lambda key: jax.random.key(lax.axis_index("worker"))], ids=["key", "index"]
)
def test_allreduce_names_weights_that_each_worker_draws(key_of):
    def train(x, key, key_of):
        return in_a_scan(init(key_of(key)), x, key)["params"]

    run = cj.per_worker(train, WORKERS, "key", static="key_of", donate=False)
    with pytest.raises(ValueError, match="draws its parameters from a key or an index that differs"):
        run(X, jax.random.key(0), key_of)
    cj.check_copies(run(X, jax.random.key(0), lambda key: jax.random.key(0)))


@everywhere
@pytest.mark.parametrize("wire", [None, "int8"])
def test_the_default_exchange_takes_one_scalar(wire, place):
    temperatures = x = np.arange(WORKERS, dtype=np.float32)
    exchange = cj.per_worker(cj.crossover(WORKERS, wire=wire), PLACES[place](), 1, donate=False)
    for step in range(20):
        x = exchange(x, step)
    np.testing.assert_allclose(x, temperatures.mean(), atol=0.02)


@pytest.mark.parametrize("dimension", [1, -2])
@pytest.mark.parametrize("inner", [None, {"device": 2}])
def test_a_batch_is_split_along_any_dimension(dimension, inner):
    workers = cj.make_mesh(WORKERS, inner, devices=jax.devices()[:8]) if inner else WORKERS
    tokens, labels = np.arange(3 * 8 * 5).reshape(3, 8, 5), np.arange(8)
    step = cj.per_worker(
        lambda tokens, labels: (tokens, labels), workers, split={"tokens": dimension, 1: 0}, donate=False
    )
    of_tokens, of_labels = step(tokens, labels)
    np.testing.assert_array_equal(of_tokens, np.split(tokens, WORKERS, axis=1))
    np.testing.assert_array_equal(of_labels, np.split(labels, WORKERS))
    with pytest.raises(ValueError, match=f"^argument 'tokens' must have examples .* in dimension {dimension}, got"):
        step(tokens[:, :7], labels)


def test_an_exchange_under_a_workers_own_counter_names_the_line_and_no_collective():
    def step(state, x, key):
        return lax.cond(state["mean"][0] > 0, train_step, lambda state, *_: state, state, x, key)

    with pytest.raises(ValueError, match=r"^an exchange over axis 'worker' .* as at .*test_others_programs.py:\d+"):
        cj.per_worker(step, WORKERS, "key")(cj.copies(init(jax.random.key(0)), WORKERS), X, jax.random.key(0))
