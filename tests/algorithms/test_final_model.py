"""A run of `diloco` ends with φ and the accepted changes, and a worker that has blown up heals at once."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from tests.algorithms.test_diloco_faults import COUNTING, both_forms, to_target, trainer_of

RNG = np.random.default_rng(1)
WEIGHTS = np.float32(RNG.normal(size=40) / 6)
INPUTS = np.float32(RNG.normal(size=(8, 410, 16, 40)))  # a blocking run ends between two outer steps
LABELS = np.float32(INPUTS @ WEIGHTS + 0.03 * RNG.normal(size=INPUTS.shape[:-1]))
may_leave_out = pytest.mark.filterwarnings("ignore:the final model leaves out")


@functools.cache
def regression(stream):
    def gradient(params, data, t):
        return jax.grad(lambda w: jnp.square(data[0][t] @ w - data[1][t]).mean())(params)

    return trainer_of(cj.diloco(optax.sgd(0.02), COUNTING, stream=stream), gradient, 8, 410)


@may_leave_out
@both_forms
@pytest.mark.parametrize(
    ("workers", "first_step", "factor"),
    [
        *(([3], 0, factor) for factor in (20, 30, 300, 1000, np.nan)),  # 20 gets in if each refusal resets the worker
        ([3], 407, 1000),
        ([3], 409, 1000),
        ([3], 409, 1e30),
        ([0, 5], 1, 1000),
    ],
)
def test_wrong_labels_up_to_the_last_step_stay_out_of_the_model(stream, workers, first_step, factor):
    labels = LABELS.copy()
    labels[workers, first_step:] *= factor
    params, state = regression(stream)(jnp.zeros(40), (INPUTS, labels))
    for model in (state.slow[0], cj.final_model(params, state)):
        assert np.square(model - WEIGHTS).sum() < 4e-5  # 1e-5 without a fault


@both_forms
def test_without_outliers_it_is_the_plain_mean(stream):
    params, state = regression(stream)(jnp.zeros(40), (INPUTS, LABELS))
    for own in (state, optax.adam(0.1).init(params)):
        np.testing.assert_array_equal(cj.final_model(params, own), cj.mean_over_workers(params))


LAYOUTS = {
    "simulated": lambda: (4, "worker", None),
    "shared devices": lambda: (cj.on_devices(4, jax.devices()[:2]), "worker", None),
    "groups": lambda: (cj.make_mesh(4, {"fast": 2}, devices=jax.devices()[:8]), ("worker", "fast"), None),
    "sharded": lambda: (cj.make_mesh(4, {"fsdp": 2}, devices=jax.devices()[:8]), "worker", P("fsdp")),
}


@pytest.mark.parametrize(
    ("layout", "bad", "delay"),
    [("simulated", 1e30, 2), ("shared devices", np.nan, 0), ("groups", np.inf, 1), ("sharded", 1e30, 2)],
)
def test_a_worker_that_blows_up_is_refused_once_and_does_not_enter_the_final_model(layout, bad, delay):
    workers, axis, specs = LAYOUTS[layout]()
    size = 2 if layout == "groups" else 1
    inner = cj.allreduce_sgd(optax.sgd(0.05), "fast") if layout == "groups" else optax.sgd(0.05)
    algorithm = cj.diloco(inner, COUNTING, 8, stream=True, delay=delay, wire="int8", specs=specs)

    def step(state, t):  # the gradient of each weight depends on all others
        return algorithm.update(state[0] + state[0].mean() - 2, state[1], state[0], t)

    def blown_up(params):
        values = np.array(params)
        values[size : 2 * size, -1] = bad  # in the part of one device
        return jax.device_put(values, params.sharding)

    first = jnp.zeros(64), algorithm.init(jnp.zeros(64))
    all_specs = specs and (specs, cj.state_specs(first[1], first[0], specs))
    run = cj.per_worker(step, workers, "t", axis=axis, out_specs=all_specs)
    params, state = cj.copies(first, workers, axis=axis, specs=all_specs)
    for t in range(24):
        params, state = run((blown_up(params) if t == 11 else params, state), jnp.int32(t))
        if t == 11:
            np.testing.assert_array_equal(np.asarray(params)[size], np.asarray(state.slow)[0])
            assert np.any(np.asarray(params)[0] != np.asarray(state.slow)[0])
    assert np.all(np.asarray(optax.tree.get(state, "total_refused")) == size)

    expected = np.array(params)
    expected[size : 2 * size] = np.asarray(state.slow)[0]
    with pytest.warns(UserWarning, match=f"leaves out the last changes of worker {'2, 3' if size > 1 else 1}, because"):
        np.testing.assert_allclose(cj.final_model(blown_up(params), state), expected.mean(0), rtol=1e-6)


@may_leave_out
def test_a_module_ends_without_the_weights_and_the_statistics_of_an_outlier():
    nnx = pytest.importorskip("flax.nnx")
    model = nnx.BatchNorm(3, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, cj.as_optax(cj.diloco(optax.sgd(0.1), stream=True)), wrt=nnx.Param)
    model, optimizer = cj.copies((model, optimizer), 4)
    model.bias[...] = model.mean[...] = jnp.array([[1.0], [2.0], [1e4], [9.0]]) * jnp.ones((4, 3))
    final = cj.final_model(model, optimizer)
    assert (final.bias[...].tolist(), final.mean[...].tolist()) == ([3] * 3, [4] * 3)
    with pytest.raises(ValueError, match=r"`params` must have the leaves .* got no 'bias' of shape \(4, 3\)"):
        cj.final_model((model,), optimizer)


@may_leave_out
def test_a_module_of_equinox_keeps_its_functions_and_explicit_axes_are_taken():
    eqx = pytest.importorskip("equinox")
    model = eqx.nn.MLP(1, 1, 1, 1, key=jax.random.key(0))
    mesh = jax.make_mesh((4,), ("worker",), (jax.sharding.AxisType.Explicit,), devices=jax.devices()[:4])
    models, state = cj.copies((model, cj.diloco(optax.sgd(0.1)).init(model)), mesh)
    bias = models.layers[0].bias
    values = np.where([[0], [1], [0], [0]], np.float32(np.nan), np.asarray(bias))
    models = eqx.tree_at(lambda x: x.layers[0].bias, models, jax.device_put(values, bias.sharding))
    assert eqx.tree_equal(jax.device_get(cj.final_model(models, state)), jax.device_get(model))


@pytest.mark.parametrize(
    ("stream", "outer_optimizer", "num_workers"), [(True, None, 4), (False, None, 32), (False, optax.sgd(1.0), 4)]
)
def test_a_worker_that_alone_has_much_to_learn_counts(stream, outer_optimizer, num_workers):
    targets = np.float32(1 + 1e-3 * np.random.default_rng(0).normal(size=(num_workers, 40)))
    targets[0] -= 2
    algorithm = cj.diloco(optax.sgd(0.02), outer_optimizer, stream=stream, wire=None)
    params, state = trainer_of(algorithm, to_target, num_workers, 600)(jnp.ones(40), targets)
    np.testing.assert_allclose(cj.final_model(params, state), targets.mean(0), atol=1e-4)


@both_forms
@pytest.mark.parametrize("rate", [0.5, optax.linear_schedule(0, 0.5, 100)], ids=["constant", "warm-up"])
@pytest.mark.filterwarnings("ignore:the final model includes")
def test_two_new_classes_of_one_worker_are_learned_by_a_pretrained_model(stream, rate):
    rng = np.random.default_rng(0)
    centres = np.float32(rng.normal(size=(6, 32)))
    labels = np.stack([rng.integers(num_classes, size=128) for num_classes in (6, 4, 4, 4)])
    inputs = np.float32(centres[labels] + 0.5 * rng.normal(size=(4, 128, 32)))

    def loss(weights, data, _):
        return optax.softmax_cross_entropy_with_integer_labels(data[0] @ weights, data[1]).mean()

    train = trainer_of(cj.diloco(optax.sgd(rate), COUNTING, stream=stream), jax.grad(loss), 4, 300)
    model = cj.final_model(*train(centres.T * (np.arange(6) < 4), (inputs, labels)))  # warns of any refusal
    assert np.mean((inputs[0] @ model).argmax(-1) == labels[0]) > 0.98


def test_a_leap_in_mid_run_counts_unless_it_dwarfs_the_weights_and_then_one_setting_lets_it():
    targets = np.float32(1 + 1e-3 * np.random.default_rng(0).normal(size=(4, 40)))

    def train(num_steps, leap, **options):
        def gradient(params, target, t):
            return params - target + leap * ((jax.lax.axis_index("worker") == 0) & (t >= 400))

        algorithm = cj.diloco(optax.sgd(0.02), COUNTING, wire=None, **options)
        return trainer_of(algorithm, gradient, 4, num_steps)(jnp.ones(40), targets)

    np.testing.assert_allclose(cj.final_model(*train(800, 2)), 0.5, atol=0.01)
    with pytest.warns(UserWarning, match=r"leaves out 3 earlier changes, .*`refuse_outliers=False`"):
        np.testing.assert_allclose(cj.final_model(*train(460, 20)), 1, atol=0.01)
    np.testing.assert_allclose(cj.final_model(*train(410, 20, refuse_outliers=False)), 5 * 0.98**10 - 4, atol=0.01)


def test_a_worker_that_cannot_be_told_from_a_broken_one_counts_and_is_named():
    state = cj.copies(cj.diloco(optax.sgd(0.1)).init(jnp.ones(())), 4)
    with pytest.warns(UserWarning, match="includes the changes of worker 2"):
        assert cj.final_model(jnp.array([1.001, 0.999, -1.0, 1.0]), state) == pytest.approx(0.5)
