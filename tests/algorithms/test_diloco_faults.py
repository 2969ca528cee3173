"""`diloco` with a faulty worker, with weights that nobody changes, and on two levels."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.algorithms.outer_optimizers import count_refusals
from crossover_jax.exchange import changes
from crossover_jax.exchange.wire import Wire

COUNTING = optax.chain(optax.sgd(1.0, momentum=0.5, nesterov=True), count_refusals())
both_forms = pytest.mark.parametrize("stream", [False, True], ids=["blocking", "streamed"])


def trainer_of(algorithm, gradient, num_workers, num_steps):
    """`train(params, data)` gives the last parameters and state; `gradient(params, data, step)` is a worker's."""

    def train(params, data):
        def step(carry, t):
            return algorithm.update(gradient(carry[0], data, t), carry[1], carry[0], t), None

        return jax.lax.scan(step, (params, algorithm.init(params)), jnp.arange(num_steps))[0]

    return cj.per_worker(train, num_workers, replicated="params", donate=False)


def to_target(params, target, _):
    return jnp.where(jnp.isnan(target), 0, params - target)


@pytest.mark.parametrize(("stream", "wire"), [(False, None), (False, "int4"), (True, None)])
@pytest.mark.parametrize("bad", [1e3, np.inf])
def test_the_mean_is_that_of_the_other_workers_if_one_is_far_off(stream, wire, bad):
    outer_optimizer = optax.chain(optax.sgd(1.0), count_refusals())
    algorithm = cj.diloco(optax.sgd(0.0), outer_optimizer, every=3, stream=stream, delay=0, wire=wire)
    params = np.array([1, 2, bad, 6], np.float32)[:, None] * np.ones(3, np.float32)
    step = cj.per_worker(lambda x, state, t: algorithm.update(jnp.zeros(3), state, x, t), 4, "t")
    state = cj.copies(algorithm.init(jnp.zeros(3)), 4)
    for t in range(3, 6):  # before step 0 these would be loaded weights
        params, state = step(params, state, jnp.int32(t))
    # In a stream the worker is reset after the first segment, and then has no change.
    np.testing.assert_allclose(params, [[3, 9 / 4, 9 / 4] if stream else [3] * 3] * 4, rtol=1e-6)
    assert optax.tree.get(state, "total_refused").tolist() == [1] * 4
    assert wire is None or np.abs(optax.tree.get(state, "error")).max() < 1e-5


@pytest.mark.each_value_once
@pytest.mark.parametrize("inner", [{"data": 2}, {"data": 2, "tensor": 2}], ids=str)
@pytest.mark.parametrize("wire", [None, "int4"])
@both_forms
def test_workers_of_several_devices_need_no_specs_for_whole_leaves(stream, wire, inner):
    mesh = cj.make_mesh(4, inner, devices=jax.devices()[: 4 * 2 ** len(inner)])
    outer_optimizer = optax.chain(optax.sgd(1.0), count_refusals())
    algorithm = cj.diloco(optax.sgd(0.0), outer_optimizer, every=3, stream=stream, delay=0, wire=wire)
    params = np.full((4, 12), 7, np.float32)  # which int4 holds exactly
    params[2, -1] = 1e4  # in the part of one device
    step = cj.per_worker(lambda x, state, t: algorithm.update(jnp.zeros(12), state, x, t), mesh, "t", donate=False)
    state = cj.copies(lambda: algorithm.init(jnp.zeros(12)), mesh)
    for t in range(3, 6):  # before step 0 these would be loaded weights
        params, state = step(params, state, jnp.int32(t))
    expected = np.repeat([7, 21 / 4, 21 / 4], 4) if stream else np.full(12, 7)  # once reset, it has no change
    np.testing.assert_allclose(params, [expected] * 4, rtol=1e-6)
    assert np.all(np.asarray(optax.tree.get(state, "total_refused")) >= 1)


@both_forms
@pytest.mark.parametrize(("num_workers", "noise", "size"), [(4, 0.05, 1.0), (8, 0.0, 2.0)])
def test_what_one_worker_learns_after_all_have_converged_enters_the_model(stream, num_workers, noise, size):
    rng = np.random.default_rng(0)
    weights = np.float32(rng.normal(size=40) * np.repeat([1, size], 20))
    targets = np.float32(weights + noise * rng.normal(size=(num_workers, 900, 40)))
    targets[:, :300, 20:] = targets[1:, :, 20:] = np.nan
    algorithm = cj.diloco(optax.sgd(0.1), COUNTING, stream=stream)
    train = trainer_of(algorithm, lambda params, data, t: to_target(params, data[t], t), num_workers, 900)
    _, state = train(jnp.zeros(40), targets)
    assert np.linalg.norm(state.slow[0] - weights) < 0.02 * np.linalg.norm(weights)


@both_forms
@pytest.mark.parametrize("spike", [1.0, 3.0, 30.0, 1e6])
def test_a_spike_of_any_size_hardly_moves_the_shared_weights(stream, spike):
    rng = np.random.default_rng(0)
    targets = np.float32(1 + 0.003 * rng.normal(size=(4, 300, 40)))
    targets[2, 215] += 10 * spike  # moves that worker by `spike` times the weights
    algorithm = cj.diloco(optax.sgd(0.1), stream=stream)

    def train(targets):
        def step(carry, t):
            params, state = algorithm.update(carry[0] - targets[t], carry[1], carry[0], t)
            return (params, state), jnp.linalg.norm(state.slow - 1) / 40**0.5

        return jax.lax.scan(step, (jnp.ones(40), algorithm.init(jnp.ones(40))), jnp.arange(300))[1]

    assert cj.per_worker(train, 4, donate=False)(targets).max() < 0.02


@pytest.mark.parametrize("is_mesh", [False, True], ids=["simulated", "mesh"])
def test_no_segment_of_a_refused_change_counts_when_the_others_have_been_reset(is_mesh):
    workers = cj.make_mesh(4, {"data": 2}, devices=jax.devices()[:8]) if is_mesh else 4
    updates = np.float32(1e-5 * np.random.default_rng(0).normal(size=(4, 130, 40)))
    updates[0, 60:80] = 5.0
    algorithm = cj.diloco(optax.identity(), stream=True, wire=None)
    _, state = trainer_of(algorithm, lambda _, updates, t: updates[t], workers, 130)(jnp.ones(40), updates)
    np.testing.assert_allclose(state.slow, 1, atol=1e-3)


def mlp_loss(params, x, y):
    return jnp.square(jnp.tanh(x @ params[0]) @ params[1] - y).mean()


def first_mlp(rng):
    return [jnp.asarray(rng.normal(size=shape) / 4, jnp.float32) for shape in ((16, 16), (16,))]


def trainer_with_faults(stream, num_steps):
    """`train(params, (inputs, labels, factors))` for eight workers, whose updates are multiplied by the factors."""

    def faulty(updates, state, params, *, factor):
        return optax.tree.scale(factor, updates), state

    fault = optax.GradientTransformationExtraArgs(optax.identity().init, faulty)
    adam = optax.adam(optax.cosine_decay_schedule(0.02, num_steps))
    algorithm = cj.diloco(optax.chain(optax.clip_by_global_norm(1.0), adam, fault), COUNTING, stream=stream)

    def step(carry, data):
        (params, state), (x, y, factor, t) = carry, data
        return algorithm.update(jax.grad(mlp_loss)(params, x, y), state, params, t, factor=factor), None

    def train(params, data):
        return jax.lax.scan(step, (params, algorithm.init(params)), (*data, jnp.arange(num_steps)))[0]

    return cj.per_worker(train, 8, replicated="params", donate=False)


@pytest.mark.filterwarnings("ignore:the final model leaves out")
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("stream", "fault", "num_seeds"),
    [
        (False, 1e3, 1),
        *(pytest.param(*case, 8, marks=pytest.mark.slow) for case in ((False, 1e3), (True, 1e3), (True, 1e5))),
    ],
)
def test_on_fixed_private_data_a_fault_costs_what_it_costs_to_leave_out_that_workers_steps(stream, fault, num_seeds):
    train, losses = trainer_with_faults(stream, 400), []
    # A stream also refuses the good steps that share a segment's period with a bad one: half a period on either side.
    idle = slice(190, 310) if stream else slice(200, 300)
    for seed in range(num_seeds):
        rng = np.random.default_rng(seed)
        inputs = rng.normal(size=(40, 32, 16))[:8].astype(np.float32)
        labels, first = np.float32(np.sin(inputs @ rng.normal(size=16) / 3)), first_mlp(rng)
        batches = [np.repeat(x[:, None], 400, axis=1) for x in (inputs, labels)]
        for steps, factor in ((idle, 1), (slice(200, 300), fault), (idle, 0)):
            factors = np.ones((8, 400), np.float32)
            factors[3, steps] = factor
            losses.append(float(mlp_loss(cj.final_model(*train(first, (*batches, factors))), inputs, labels)))
    calm, faulty, left_out = np.reshape(losses, (num_seeds, 3)).T
    assert np.mean(faulty / calm) > 1.05
    assert np.mean(faulty / left_out) == pytest.approx(1, abs=0.02)


@pytest.mark.slow
@both_forms
def test_a_worker_whose_changes_are_1000_times_too_large_for_100_steps_costs_less_than_one_percent(stream):
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(9, 800, 8, 16)).astype(np.float32)  # the last are held out
    labels = np.sin(inputs @ rng.normal(size=16) / 3) + 0.5 * rng.normal(size=inputs.shape[:-1])
    first, train = first_mlp(rng), trainer_with_faults(stream, 800)
    losses, refusals = [], []
    for factor in (1, 1000):
        factors = np.ones((8, 800), np.float32)
        factors[3, 200:300] = factor
        params, state = train(first, (inputs[:8], np.float32(labels[:8]), factors))
        losses.append(float(mlp_loss(cj.mean_over_workers(params), inputs[8], np.float32(labels[8]))))
        refusals.append(int(optax.tree.get(state, "total_refused")[0]))
    assert losses[1] == pytest.approx(losses[0], rel=0.01)
    assert refusals[0] == 0 < refusals[1]


@pytest.mark.slow
@both_forms
def test_healthy_workers_with_rare_rows_and_other_targets_keep_their_bits(stream):
    """The first worker alone has half of the rows, and in the others it opposes all the rest."""
    targets = np.tile(np.random.default_rng(0).normal(size=(16, 32)).astype(np.float32), (8, 1, 1))
    targets[0] *= -1
    targets[1:, 8:] = np.nan
    results = []
    for refuse_outliers in (False, True):
        algorithm = cj.diloco(optax.sgd(0.02), COUNTING, 8, stream=stream, refuse_outliers=refuse_outliers)
        results.append(trainer_of(algorithm, to_target, 8, 400)(jnp.zeros((16, 32)), targets))
    # The states differ in one type, which tells `final_model` of the option.
    unfiltered, filtered = (dict(jax.tree.leaves_with_path(result)) for result in results)
    assert unfiltered.keys() == filtered.keys()
    for path, leaf in filtered.items():
        np.testing.assert_array_equal(leaf, unfiltered[path])


@pytest.mark.parametrize(
    ("options", "is_isotropic"),
    [
        ({"error_decay": 0.0}, False),
        ({"wire": "float32"}, True),
        pytest.param({}, True, marks=pytest.mark.slow),
        pytest.param({"wire": "int1", "error_decay": 0.0}, False, marks=pytest.mark.slow),
        pytest.param({"stream": True}, False, marks=pytest.mark.slow),
    ],
)
def test_rows_without_a_gradient_stay_zero(options, is_isotropic):
    targets = np.tile(np.random.default_rng(0).normal(size=(64, 48)).astype(np.float32), (4, 1, 1))
    targets[:, 1::2] = np.nan
    outer_optimizer = optax.chain(cj.equalize_singular_values(), COUNTING) if is_isotropic else COUNTING
    algorithm = cj.diloco(optax.adam(optax.cosine_decay_schedule(0.05, 400)), outer_optimizer, **options)
    params, _ = trainer_of(algorithm, to_target, 4, 400)(jnp.zeros((64, 48)), targets)
    assert not np.any(params[:, 1::2])
    assert np.square(params[:, ::2] - targets[:, ::2]).mean() < 0.05  # of 1 at the start


def test_singular_values_that_are_zero_stay_zero():
    equalize = cj.equalize_singular_values()
    change = np.outer([1, 2, 2], [0.3, 0.4]).astype(np.float32)
    updates, _ = jax.jit(equalize.update)([change, np.diag([3.0, 1.0, 0.0]), np.zeros((2, 2))], ())
    for found, expected in zip(updates, [change, np.diag([2, 2, 0]), np.zeros((2, 2))], strict=True):
        np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize("sign", [1, -1])
def test_blocks_with_zeros_have_a_code_for_zero(sign):
    x = sign * jnp.array([0.0, 4.0, 6.0, -5.0, 0.5])
    for wire, expected in (("int2", [0, 5, 5, -5, 0]), ("int1", [0, 5, 5, 0, 0])):
        np.testing.assert_allclose(sign * jax.jit(Wire(wire).quantize)(x), expected, rtol=2**-7)


@pytest.mark.parametrize(("options", "is_mesh"), [({"wire": "float32"}, False), ({}, True), ({"stream": True}, False)])
def test_on_two_levels_the_mean_is_of_all_workers(options, is_mesh):
    algorithm = cj.diloco(optax.sgd(1.0), optax.sgd(1.0), every=1, delay=0, **options)
    workers = cj.make_mesh(2, {"fast": 2}, devices=jax.devices()[:4]) if is_mesh else (2, 2)
    update = lambda x, grads: algorithm.update(grads, algorithm.init(x), x, 0)[0]
    step = cj.per_worker(update, workers, axis=("worker", "fast"), donate=False)
    grads = np.outer(np.arange(4), [1, 2, 4, 8]).astype(np.float32)
    np.testing.assert_array_equal(step(np.zeros((4, 4), np.float32), grads), np.tile(-grads.mean(0), (4, 1)))


def test_messages_need_no_collective_and_an_owner_takes_any_number_of_them():
    values = np.random.default_rng(0).normal(size=(3, 700)).astype(np.float32) * np.float32([[1], [1e4], [1]])
    codec = changes.Codec([values[0]], num_owners=2, wire=Wire("int8"))
    encode = jax.jit(lambda x: changes.encode_change(codec, codec.to_rows([x]), jnp.linalg.norm(x))[0])
    sent = np.stack([encode(x) for x in values])

    @jax.jit
    def mean_of(received, owner):
        scales = changes.scale_by_norm(changes.read_norms(received), jnp.float32(1))
        return changes.encode_row(codec, changes.average_changes(codec, received, owner, scales), owner)[0]

    means = jnp.stack([mean_of(jnp.asarray(sent[:, owner]), owner) for owner in range(2)])
    np.testing.assert_allclose(codec.to_leaves(changes.decode_mean(codec, means))[0], values[::2].mean(0), atol=0.03)
