"""With its defaults, the one call ends where `optax.adamw` does on whole batches, also if workers' moments differ."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.costs.exact_means import measurement_bytes
from crossover_jax.costs.traced import wire_bytes
from tests.cases import slow_except

STEPS = 200


def train(loss, tx, params, batches, workers=None):
    """Return the final model of these workers, or of a plain loop."""

    def step(state, batch):
        updates, opt_state = tx.update(jax.grad(loss)(state[0], batch), state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), None

    if workers is None:
        return jax.lax.scan(step, (params, tx.init(params)), batches)[0][0]
    each = cj.per_worker(step, workers, split=["batch"])
    state, _ = jax.lax.scan(
        lambda state, batch: each(state, batch), cj.copies((params, tx.init(params)), workers), batches
    )
    return cj.mean_over_workers(state[0])


def zipf(rng, size, shape):
    weights = 1 / np.arange(1, size + 1)
    return rng.choice(size, shape, p=weights / weights.sum())


def lookup(shape, read):
    """Regression on a table whose rows follow Zipf's law. `read(table, ids)` gives one vector for each example."""

    def make(rng):
        truth = rng.normal(size=shape).astype(np.float32)
        ids = zipf(rng, max(shape), (STEPS + 40, 256))
        targets = read(truth, ids.ravel()).reshape(*ids.shape, -1)
        targets += 0.5 * rng.standard_normal(targets.shape, np.float32)
        held_out = ids[STEPS:].ravel(), targets[STEPS:].reshape(40 * 256, -1)
        loss = lambda table, batch: jnp.square(read(table, batch[0]) - batch[1]).mean()
        return loss, jnp.zeros(shape), (ids[:STEPS], targets[:STEPS]), held_out

    return make


def recommender(rng):
    users, items = zipf(rng, 800, (STEPS + 40, 256)), zipf(rng, 400, (STEPS + 40, 256))
    ratings = (rng.normal(size=(800, 3))[users] * rng.normal(size=(400, 3))[items]).sum(-1) / 2
    data = users, items, (ratings + 0.3 * rng.normal(size=users.shape)).astype(np.float32)
    params = {name: 0.1 * rng.standard_normal((size, 8), np.float32) for name, size in (("u", 800), ("i", 400))}
    loss = lambda p, b: jnp.square((p["u"][b[0]] * p["i"][b[1]]).sum(-1) - b[2]).mean()
    return loss, params, [x[:STEPS] for x in data], [x[STEPS:].ravel() for x in data]


def scales(shape, varies):
    """Each element is a problem of its own. The scales of their gradients vary along the axes `varies`."""

    def make(rng):
        truth = rng.standard_normal(shape, np.float32)
        scale = 10 ** rng.uniform(-3, 0, [size if axis in varies else 1 for axis, size in enumerate(shape)])
        scale = scale.astype(np.float32)

        def loss(x, batch):  # held-out errors count alike
            return (
                jnp.square(x - truth).mean() if batch is None else (scale * jnp.square(x[None] - batch).mean(0)).sum()
            )

        return loss, jnp.zeros(shape), truth + 3 * rng.standard_normal((STEPS, 8, *shape), np.float32), None

    return make


# Each with the most that its held-out loss may be, over the plain loop's.
PROBLEMS = {
    "recommender": (recommender, 1.05),
    "large vocabulary": (lookup((30000, 4), lambda table, ids: table[ids]), 1.05),
    "rare columns": (lookup((4, 2000), lambda table, ids: table.T[ids]), 1.05),
    "scanned tables": (lookup((3, 1000, 4), lambda table, ids: table[:, ids].swapaxes(0, 1).reshape(-1, 12)), 1.05),
    "hashed features": (lookup((3000,), lambda table, ids: table[ids, None]), 1.05),
    "tables of heads": (lookup((1000, 2, 3), lambda table, ids: table[ids].reshape(-1, 6)), 1.05),
    "scales of elements": (scales((24, 20), (0, 1)), 1.5**2),
    "scales of scanned layers": (scales((6, 12, 12), (0,)), 1.5**2),
    "scales of scanned elements": (scales((6, 12, 12), (0, 1, 2)), 1.5**2),
    "scales in a vector": (scales((500,), (0,)), 1.5**2),
    "scales in a filter": (scales((3, 3, 8, 8), (0, 1, 2)), 1.5**2),
    "scales in a large vocabulary": (scales((2000, 3), (0, 1)), 1.5**2),
}


@pytest.mark.parametrize("name", slow_except(list(PROBLEMS), "recommender", "scanned tables", "scales of elements"))
@pytest.mark.parametrize("workers", [4, 8])
def test_the_final_model_is_as_good_as_the_plain_loop_s(name, workers):
    make, bound = PROBLEMS[name]
    loss, params, batches, held_out = make(np.random.default_rng(0))
    rate = optax.cosine_decay_schedule(0.05, STEPS)
    plain = loss(train(loss, optax.adamw(rate), params, batches), held_out)
    ours = loss(train(loss, cj.crossover_adamw(rate), params, batches, workers), held_out)
    print(f"{name}: {ours / plain:.3f}")
    assert plain < 0.7 * loss(params, held_out)
    assert ours < bound * plain


@pytest.mark.parametrize("workers", [2, 7])
def test_few_workers_with_equal_gradients_take_adam_s_steps(workers):
    rng = np.random.default_rng(0)
    grads = (10 ** rng.uniform(-2, 0, (24, 20)) * rng.normal(1, 1, (20, 1, 24, 20))).astype(np.float32)
    loss, params = lambda x, batch: (x * batch.mean(0)).sum(), jnp.zeros((24, 20))
    ours = train(loss, cj.crossover_adamw(0.05, wire="float32"), params, grads.repeat(workers, 1), workers)
    np.testing.assert_allclose(ours, train(loss, optax.adamw(0.05), params, grads), atol=1e-4)


ADAMW = optax.chain(cj.clip_by_global_norm(1.0), cj.gossip_adamw(0.1, 4))
PLAIN = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1))
SHAPES = {"kernel": (40, 30), "bias": (30,)}


def count_bytes(algorithm, step=0):
    params = {name: jnp.ones(shape) for name, shape in SHAPES.items()}
    update = lambda state, x: algorithm.update(x, state, x, step)
    return wire_bytes(update, jax.eval_shape(algorithm.init, params), params, num_workers=4)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda tx: cj.local_sgd(tx, local_steps=4),
        lambda tx: cj.mix_after(tx, cj.chain(cj.every(4, cj.crossover(4)))),
        lambda tx: cj.diloco(tx, every=4),
        lambda tx: cj.outer(tx, None, cj.crossover(4), every=4),
    ],
    ids=["local_sgd", "every", "diloco", "outer"],
)
def test_between_exchanges_it_sends_nothing(wrap):
    assert count_bytes(wrap(ADAMW)) == count_bytes(wrap(PLAIN))


def test_beside_gossip_it_sends_the_counted_bytes():
    added = count_bytes(cj.crossover_sgd(ADAMW, 4)) - count_bytes(cj.crossover_sgd(PLAIN, 4))
    assert added == pytest.approx(2 * 3 / 4 * (measurement_bytes(list(SHAPES.values())) + 4 * 514))


def clip(grads, max_norm, workers):
    """Return the second of two steps with these gradients, which knows the first one's statistics."""
    tx = cj.clip_by_global_norm(max_norm)
    twice = cj.per_worker(lambda g: tx.update(g, tx.update(g, tx.init(g))[1])[0], workers, donate=False)
    return jax.device_get(twice(grads))


@pytest.mark.parametrize("max_norm", [10.0, 1000.0])
def test_clipping_takes_the_factor_of_the_mean_gradient_on_a_mesh_and_simulated(max_norm):
    rng = np.random.default_rng(0)
    shapes = {"a": (100, 90), "b": (100, 90), "c": (700,), "d": ()}
    grads = {name: rng.standard_normal((8, *shape), np.float32) + 0.2 for name, shape in shapes.items()}
    grads["b"] = -grads["a"]  # leaves must not cancel each other
    factor = min(1, max_norm / np.sqrt(sum(np.square(x.mean(0)).sum() for x in grads.values())))
    mesh = cj.make_mesh(8, devices=jax.devices()[:8])
    simulated, on_mesh = (
        clip(grads, max_norm, 8),
        clip(jax.device_put(grads, jax.NamedSharding(mesh, jax.P("worker"))), max_norm, mesh),
    )
    for name, grad in grads.items():
        np.testing.assert_allclose(simulated[name], factor * grad, rtol=0.1 if factor < 1 else 0)
        np.testing.assert_allclose(on_mesh[name], simulated[name], rtol=1e-5)


def test_one_worker_clips_as_optax_does_and_a_nan_stays_with_its_worker():
    grads = np.random.default_rng(0).standard_normal((4, 50), np.float32)
    expected, _ = optax.clip_by_global_norm(1.0).update(grads[0], optax.EmptyState())
    np.testing.assert_allclose(clip(grads[:1], 1.0, 1)[0], expected, rtol=1e-6)
    grads[0, 0] = np.nan
    clipped = clip(grads, 1.0, 4)
    assert np.isnan(clipped[0]).any()
    share = np.sum(grads[1:].sum(0) ** 2) / np.sum(grads[1:] ** 2) / 4  # of a squared norm, what the mean keeps
    expected = grads[1:] / np.linalg.norm(grads[1:], axis=1, keepdims=True) / np.sqrt(max(share, 1 / 4))
    np.testing.assert_allclose(clipped[1:], expected, rtol=1e-5)


def test_a_spike_on_all_workers_is_clipped_at_once():
    tx, rng = cj.clip_by_global_norm(1.0), np.random.default_rng(0)
    noise, step = rng.standard_normal((16, 300), np.float32), cj.per_worker(tx.update, 16, donate=False)
    _, state = step(noise, cj.copies(tx.init(noise[0]), 16))
    assert np.linalg.norm(step(noise + 100, state)[0].mean(0)) == pytest.approx(1, rel=0.01)
