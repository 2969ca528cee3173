"""The one call on fine fits, on pruned models and near instability. The oracle is the plain loop."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

import crossover_jax as cj

RNG = np.random.default_rng(0)


def draw(*shape):
    return RNG.standard_normal(shape, np.float32)


def train(tx, grad, first, batches, n, state=None):
    """Return the state of n workers after all batches, or of a plain loop if n is 0."""

    def step(state, batch):
        updates, opt_state = tx.update(grad(state[0], batch), state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), None

    state = state or (cj.copies((first, tx.init(first)), n) if n else (first, tx.init(first)))
    each = cj.per_worker(step, n, split=["batch"]) if n else step
    return jax.device_get(jax.lax.scan(lambda state, batch: each(state, batch), state, batches)[0])


def scanned(layers, x):
    return jax.lax.scan(lambda x, w: (x + jnp.tanh(x @ w), None), x, layers)[0]


def looked_up(table, x):
    return jnp.asarray(table)[(jnp.abs(x[:, :8]) * 1e4).astype(int) % len(table)]


OFFSETS = np.where(np.arange(16)[None] == 0, np.float32(500), 0)
# Each has a model, its first weights, the distance to the best ones, and the rate.
FINE = {
    "scanned layers": (scanned, draw(3, 16, 16) / 4, 1e-3, 1e-4),
    "a large vocabulary": (looked_up, draw(1500, 4), 1e-3, 2e-4),
    "an offset in each row": (lambda w, x: x @ (w - OFFSETS), draw(16, 16) + OFFSETS, 0.3, 3e-2),
    "scales near one": (lambda w, x: x * w, 1 + draw(1, 16) / 10, 1e-4, 1e-5),
    "far from the first weights": (lambda w, x: x @ w, draw(16, 16) / 100, 1.0, 2e-1),
}


@pytest.mark.parametrize(
    ("name", "n", "overlap"),
    [(name, *how) for name, how in zip(FINE, [(8, True), (8, True), (4, True), (4, False), (8, False)], strict=True)],
)
def test_it_fits_as_closely_as_the_plain_loop(name, n, overlap):
    model, first, distance, rate = FINE[name]
    rng = np.random.default_rng(1)
    best = first + distance * rng.standard_normal(first.shape, np.float32)
    batches, schedule = rng.standard_normal((400, 128, 16), np.float32), optax.cosine_decay_schedule(rate, 400)

    @jax.grad
    def grad(w, x):
        noise = jnp.sin(1e3 * x[:, 15]) / 2
        errors = (model(w, x) - model(best, x)) / distance
        return jnp.mean((errors - noise.reshape(-1, *[1] * (errors.ndim - 1))) ** 2)

    plain = train(optax.adamw(schedule, weight_decay=0), grad, first, batches, 0)[0]
    found = train(cj.crossover_adamw(schedule, weight_decay=0, overlap=overlap), grad, first, batches, n)[0]
    assert np.abs(found.mean(0) - best).mean() < 2 * np.abs(plain - best).mean()


PRUNED = {
    "scanned layers": (scanned, draw(3, 16, 16) / 4, RNG.random((3, 16, 16)) < 0.3),
    "a large vocabulary": (looked_up, draw(1500, 16), RNG.random((1500, 16)) < 0.5),
    "two of four": (lambda w, x: x @ w, draw(16, 48), (np.arange(16)[:, None] + np.arange(48)) % 4 < 2),
    "triangular in bfloat16": (lambda w, x: x @ w, draw(16, 48).astype(jnp.bfloat16), np.tri(16, 48, dtype=bool)),
    "a convolution": (lambda w, x: x @ w.reshape(16, -1), draw(2, 2, 4, 48), RNG.random((2, 2, 4, 48)) < 0.2),
}


@pytest.mark.parametrize(
    ("name", "is_late", "overlap"),
    [
        ("scanned layers", False, True),
        ("a large vocabulary", True, True),
        ("two of four", True, False),
        ("triangular in bfloat16", False, False),
        ("a convolution", True, True),
    ],
)
def test_pruned_weights_stay_zero(name, is_late, overlap):
    model, first, is_kept = PRUNED[name]
    batches, tx = draw(12, 32, 16), cj.crossover_adamw(1e-2, overlap=overlap)

    def grad(w, x):
        return jax.grad(lambda w: jnp.mean((model(w, x) - 1) ** 2))(w) * (w != 0)

    state = None
    if is_late:  # the next message still knows the dense model
        dense, opt_state = train(tx, grad, first, batches, 8)
        state = dense * is_kept, optax.tree.set(opt_state, mu=np.zeros_like(dense))
    found = train(tx, grad, first * is_kept, batches, 8, state)[0]
    assert not found[:, ~is_kept].any()
    assert np.mean(found[:, is_kept] != first[is_kept]) > 0.9


def test_the_mean_is_kept_while_rows_are_zero_on_only_some_workers():
    rows, values = RNG.integers(300, size=(80, 8)), draw(80, 8, 24)
    first, expected = np.zeros((300, 24), np.float32), np.zeros((300, 24), np.float32)
    np.add.at(expected, rows, -values / 8)
    found, _ = train(
        cj.with_crossover(optax.sgd(1.0)), lambda w, b: (0 * w).at[b[0]].add(b[1]), first, (rows, values), 8
    )
    np.testing.assert_allclose(found.mean(0), expected, atol=1e-5)


def test_one_workers_zero_is_mixed_in_a_leaf_that_has_a_mask():
    tx, first = cj.with_crossover(optax.sgd(0.0)), np.float32([1, 1, 1, -np.inf])
    weights, opt_state = cj.copies((first, tx.init(first)), 4)
    found, _ = train(tx, lambda w, _: jnp.zeros(4), first, np.zeros((150, 4)), 4, (weights.at[0, 0].set(0), opt_state))
    np.testing.assert_allclose(found, np.tile([0.75, 1, 1, -np.inf], (4, 1)), atol=0.01)


@pytest.mark.parametrize("n", [3, 8])
def test_workers_agree_on_all_kinds_of_leaves_in_spite_of_a_workers_nan(n):
    first = {
        "w": draw(70, 40),
        "scalar": draw(),
        "complex": 1j * draw(5),
        "mask": np.float32([0, -np.inf]),
        "no": draw(3),
    }
    tx, noise = cj.with_crossover(optax.sgd(1e-4), leaves=lambda name: name != "no"), draw(70, n)
    noise[5, 1] = np.nan
    state = cj.copies((jax.tree.map(lambda x: x + np.float32(3), first), tx.init(first)), n)
    found, state = train(tx, lambda w, b: jax.tree.map(lambda x: jnp.full_like(x, b[0]), w), first, noise, n, state)
    for name in ("w", "scalar", "complex"):
        np.testing.assert_allclose(found[name].mean(0), first[name] + 3 - 1e-4 * np.nansum(noise) / n, atol=2e-5)
        assert found[name].std(0).max() < 3e-4 < found["no"].std(0).min()
    assert (found["mask"][:, 1] == -np.inf).all()
    assert state.algorithm.codes["no"] is None


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
def test_sharded_workers_come_to_their_mean(axis_type):
    first, specs = {"rows": draw(2, 16, 6), "vector": draw(2, 8)}, {"rows": P("fsdp"), "vector": P()}
    mesh = Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("worker", "fsdp"), axis_types=(axis_type,) * 2)
    tx, one = cj.with_crossover(optax.sgd(1.0), rank=1, specs=specs), jax.tree.map(lambda x: x[0], first)
    places = specs, cj.state_specs(tx.init(one), one, specs)

    def step(state):
        updates, opt_state = tx.update(optax.tree.zeros_like(state[0]), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    state, step = cj.copies((one, tx.init(one)), mesh, specs=places), cj.per_worker(step, mesh, out_specs=places)
    state = jax.tree.map(lambda x, like: jax.device_put(x, like.sharding), first, state[0]), state[1]
    for _ in range(40):
        state = jax.block_until_ready(step(state))
    for name, x in jax.device_get(state[0]).items():
        np.testing.assert_allclose(x, np.stack(2 * [first[name].mean(0)]), atol=1e-3)


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize(("n", "stream"), [(4, 1), (8, 1), (4, 4), (8, 4), (8, 2)])
def test_heavy_ball_momentum_is_stable_near_the_plain_loops_largest_rate(n, stream, overlap):
    rng, curvature = np.random.default_rng(2), np.geomspace(1, 0.01, 32, dtype=np.float32)[:, None]
    first, noise = (rng.standard_normal(shape, np.float32) for shape in [(32, 32), (300, 8, 32, 32)])
    sgd = optax.sgd(0.85 * 3.8, momentum=0.9)  # the limit is 2 (1 + momentum) / curvature

    def grad(w, noise):
        return curvature * w + 0.01 * np.sqrt(curvature) * noise.mean(0)

    plain = train(sgd, grad, first, noise, 0)[0]
    found = train(cj.with_crossover(sgd, overlap=overlap, stream=stream), grad, first, noise, n)[0]
    np.testing.assert_allclose(found.mean(0), plain, atol=1e-3)  # the gradient is linear, so the mean is exact
    assert np.mean(curvature * found**2) < 20 * np.mean(curvature * plain**2)
