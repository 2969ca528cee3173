"""`gossip_adamw` alone and among workers: its equation, oscillating gradients, and sharded leaves."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.algorithms.sharing import sharing_over
from crossover_jax.costs.compiled import collectives
from tests.algorithms.test_adam import run, second_moment


@pytest.mark.parametrize(("n", "counted_once"), [(4, 0), (40, 0.1)])
def test_a_leaf_that_fits_into_its_sketch_follows_the_equation(n, counted_once):
    b1, b2 = 0.8, 0.95
    gradients = np.random.default_rng(0).normal(size=(10, 30, 4)) + 0.3
    gradients[6::2] += 1
    gradients[7::2] -= 1
    _, updates = run(cj.scale_by_gossip_adam(n, b1, b2, eps=0.0), gradients)
    m = v = signal = 0.0
    products = np.zeros(3)
    for t, g in enumerate(gradients):
        products = 0.9 * products + [np.sum(g * gradients[t - lag]) if lag <= t else 0 for lag in range(3)]
        _, c1, c2 = products / products[0]
        # The least power that makes these products an autocorrelation.
        power = -np.linalg.eigvalsh([[0, c1, c2], [c1, 0, c1], [c2, c1, 0]])[0]
        oscillation = power - max(min(c1, c2), 0)
        signal = b2 * signal + (1 - b2) * (power + max(oscillation - counted_once, 0)) * np.sum(g * g)
        m, v = b1 * m + (1 - b1) * g, b2 * v + (1 - b2) * g**2
        m_hat, v_hat = m / (1 - b1 ** (t + 1)), v / (1 - b2 ** (t + 1))
        r = min(signal / (1 - b2**t) / v_hat.sum(), 1) if t else 1.0
        np.testing.assert_allclose(updates[t], m_hat / np.sqrt(v_hat * (1 / n + (1 - 1 / n) * r)), atol=1e-5)


@pytest.mark.parametrize(("period", "share"), [(2, 1), (3, 1), (4, 1), (6, 1), (None, 1 / 8)])
def test_an_oscillation_gets_the_steps_of_plain_adam_and_noise_those_of_the_mean(period, share):
    rng = np.random.default_rng(0)
    gradients = rng.normal(size=(60, 150, 70))
    if period is not None:
        gradients = np.sqrt(2) * np.cos(2 * np.pi * (np.arange(60)[:, None, None] / period + rng.random((150, 70))))
    moment = np.nanmean(second_moment(cj.scale_by_gossip_adam(8), gradients))
    assert moment == pytest.approx(share, abs=0.06)


@pytest.mark.parametrize(("shape", "steady"), [((16, 16), 0.0), ((16, 16), 0.5), ((150, 70), 0.5)])
def test_a_steady_signal_gets_the_second_moment_of_the_average_gradient(shape, steady):
    """Too large a moment shortens the steps, which costs loss wherever the learning rate is low."""
    rng = np.random.default_rng(0)
    gradients = rng.normal(size=(200, *shape)) + steady * rng.choice([-1, 1], shape)
    moment = second_moment(cj.scale_by_gossip_adam(8), gradients).mean()
    assert moment == pytest.approx(steady**2 + 1 / 8, abs=0.05)


def test_a_leaf_that_is_unfrozen_late_is_not_taken_for_noise():
    gradients = np.zeros((110, 16, 16))
    gradients[100:] = np.random.default_rng(0).normal(size=(16, 16))
    _, updates = run(cj.scale_by_gossip_adam(8), gradients)
    _, plain = run(optax.scale_by_adam(b2=0.99), gradients)
    assert (np.abs(updates) <= 1.2 * np.abs(plain)).all()


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
def test_sharded_leaves_are_not_gathered_and_get_the_same_updates(axis_type):
    mesh = jax.make_mesh((2, 3, 2), ("worker", "fsdp", "tensor"), (axis_type,) * 3, devices=jax.devices()[:12])
    rng = np.random.default_rng(0)
    grads = {"layers": rng.random((3, 300, 200), np.float32), "bias": rng.random(6, np.float32), "scale": jnp.ones(())}
    specs = {"layers": P(None, "fsdp", "tensor"), "bias": P("fsdp"), "scale": P()}
    tx = sharing_over(cj.scale_by_gossip_adam(2), ())
    state = tx.init(grads)
    assert sum(leaf.size for leaf in jax.tree.leaves(state)) < 2.05 * grads["layers"].size

    def two_steps(grads, state):
        return tx.update(jax.tree.map(lambda g: g - 0.6, grads), tx.update(grads, state)[1])

    all_specs = specs, cj.state_specs(state, grads, specs)
    step = cj.per_worker(two_steps, mesh, out_specs=all_specs, donate=False)
    arguments = cj.copies((grads, state), mesh, specs=all_specs)
    compiled = step.lower(*arguments).compile()
    lines = compiled.as_text().splitlines()
    if axis_type == AxisType.Explicit and jax.__version_info__ < (0, 12):  # its `shard_map` gathers even for x + 1
        lines = [line for line in lines if "shard_map/" in line]
    assert set(collectives("\n".join(lines))) == {"all-reduce"}
    expected = jax.jit(two_steps)(grads, state)[0]
    for name, update in jax.device_get(compiled(*arguments)[0]).items():
        np.testing.assert_allclose(update[1], expected[name], atol=1e-5)


def run_measured(gradients, b1=0.0, b2=0.95):
    """Return the updates of all workers for gradients `[steps, workers, ...]`."""
    tx = cj.scale_by_gossip_adam(gradients.shape[1], b1, b2, eps=0.0)

    def train(gradients):
        return jax.lax.scan(lambda state, g: tx.update(g, state)[::-1], tx.init(gradients[0]), gradients)[1]

    return np.asarray(jax.vmap(train, 1, 1, axis_name="worker")(gradients.astype(np.float32)))


@pytest.mark.parametrize("n", [4, 8])
def test_the_measurement_of_a_small_leaf_follows_the_equation(n):
    def product(moment):
        return np.outer(moment.sum(1), moment.sum(0)) / moment.sum()

    b2 = 0.9
    gradients = np.random.default_rng(0).normal(size=(10, n, 5, 6)) + 0.5
    gradients[:, 0] += 2 * (-1) ** np.arange(10)[:, None, None]  # this worker oscillates around the others
    updates, squares = run_measured(gradients, b2=b2), np.square(gradients).sum((2, 3))
    v, signal, echo, apart, r = 0.0, 0.0, 0.0, 0.0, np.ones(n)
    for t, g in enumerate(gradients):
        earlier, v = v, b2 * v + (1 - b2) * g**2
        near = v
        if t:  # Adafactor's product of the mean sums, grown like the worker's own moment, and kept near that
            mean = product(earlier.mean(0))
            growth = v.sum((1, 2), keepdims=True) / earlier.sum((1, 2), keepdims=True)
            near = np.clip(growth * mean, v / n, 4 * v)
            if n < 8:  # and no further from it than the square of the products' ratio
                ratio = np.square([mean / product(own) for own in earlier])
                near = np.median([near, v * ratio, v / ratio], axis=0)
        scale = (1 / n + (1 - 1 / n) * r)[:, None, None]
        np.testing.assert_allclose(updates[t], g / np.sqrt(scale * near / (1 - b2 ** (t + 1))), rtol=1e-4)
        shared = (n * np.square(g.mean(0)).sum() / squares[t].mean() - 1) / (n - 1)
        echo, apart = 0.9 * echo + 0.1 * np.sum(g * apart) / squares[t].sum(), g - g.mean(0)
        signal = b2 * signal + (1 - b2) * (shared + 2 * min(echo, 0) ** 2) * squares[t]
        r = np.clip(signal / v.sum((1, 2)), 0, 1)


def test_private_data_count_as_noise_and_a_bad_gradient_harms_no_other_worker():
    rng = np.random.default_rng(0)
    private = rng.normal(size=(8, 100, 50))
    gradients = 0.3 * rng.normal(size=(80, *private.shape)) + (private - private.mean(0)) + 0.5
    gradients[20, 0], gradients[30, 1] = 1e12, np.nan
    moment = np.square(gradients[-1, 2:] / run_measured(gradients)[-1, 2:])
    assert moment.mean() == pytest.approx(np.square(gradients[40:].mean(1)).mean(), rel=0.3)
