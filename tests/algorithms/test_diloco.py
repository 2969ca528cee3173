"""`diloco` against numpy, with and without quantization, wherever workers can lie."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import tpus
from crossover_jax.costs.compiled import collectives
from crossover_jax.costs.traced import wire_bytes
from crossover_jax.exchange.wire import Wire

EVERY = 2
RATE = 0.125  # of the inner SGD
SHAPES = {"a": (20, 64), "b": (7,), "c": (300,)}
SIZES = [int(np.prod(shape)) for shape in SHAPES.values()]
PLACES = {
    "mesh": lambda n: cj.make_mesh(n, devices=jax.devices()[:n]),
    "simulated": lambda n: n,
    "shared devices": lambda n: cj.on_devices(n, jax.devices()[:2]),
}


def as_tree(vectors):
    parts = np.split(vectors, np.cumsum(SIZES)[:-1], axis=-1)
    return {name: x.reshape(*x.shape[:-1], *SHAPES[name]) for name, x in zip(SHAPES, parts, strict=True)}


def as_vectors(tree):
    return np.concatenate([np.asarray(x).reshape(len(x), -1) for x in jax.tree.leaves(tree)], axis=1)


def targets(num_workers, dtype=np.float32):
    """Each worker's loss is half its squared distance to a target. Those of the leaf "b" are much smaller."""
    scales = np.repeat([1.0, 1e-3, 1.0], SIZES)
    return (scales * np.random.default_rng(0).normal(size=(num_workers, sum(SIZES)))).astype(dtype)


def step_of(algorithm):
    def step(state, target, t):
        params, own = state
        return algorithm.update(jax.tree.map(jnp.subtract, params, target), own, params, t)

    return step


def first_state(algorithm, where, dtype=np.float32, specs=None):
    params = as_tree(np.zeros(sum(SIZES), dtype))
    return cj.copies(lambda: (params, algorithm.init(params)), where, specs=specs)


def states(algorithm, where, target, num_steps):
    step = cj.per_worker(step_of(algorithm), where, ["t"], donate=False)
    history = [first_state(algorithm, where, target.dtype)]
    for t in range(num_steps):
        history.append(step(history[-1], as_tree(target), jnp.int32(t)))
    return history


def quantized(values, wire):
    """Of values that share their scales."""
    sizes = np.abs(values)
    if wire in ("int8", "int4"):
        scale = np.float32(sizes.max() / {"int8": 127, "int4": 7}[wire]) or 1
        return np.round(values / scale) * scale
    is_large = (sizes > 1.25 * sizes.mean()) & (wire == "int2")
    magnitudes = np.where(is_large, sizes[is_large].mean() if is_large.any() else 0, sizes[~is_large].mean())
    return np.where(values < 0, -1, 1) * magnitudes.astype(jnp.bfloat16).astype(values.dtype)


def as_message(segment, start, wire):
    """Scales change after every 256 values, and where a leaf begins."""
    leaf_starts = [at - start for at in np.cumsum(SIZES)[:-1] if 0 < at - start < len(segment)]
    cuts = sorted({*range(256, len(segment), 256), *leaf_starts})
    return np.concatenate([quantized(part, wire) for part in np.split(segment, cuts)])


def numpy_diloco(target, num_periods, outer_step, wire=None, decay=0.9):
    """φ. Each owner has an error buffer of its own for the mean, and does not quantize its own change."""
    n, size = target.shape
    length = -(-size // n)
    target = np.pad(target, [(0, 0), (0, n * length - size)])
    slow, errors, owners_errors = np.zeros(n * length), np.zeros((n, n, length)), np.zeros((n, length))
    for _ in range(num_periods):
        fast = np.tile(slow, (n, 1))
        for _ in range(EVERY):
            fast -= RATE * (fast - target)
        mean = (slow - fast).mean(0)
        if wire is not None:
            values = (slow - fast).reshape(n, n, length) + decay * errors
            sent = values.copy()
            for i, owner in zip(*np.nonzero(~np.eye(n, dtype=bool)), strict=True):
                sent[i, owner] = as_message(values[i, owner], owner * length, wire)
            exact = sent.mean(0) + decay * owners_errors
            mean = np.stack([as_message(exact[owner], owner * length, wire) for owner in range(n)])
            errors, owners_errors, mean = values - sent, exact - mean, mean.reshape(-1)
            errors.reshape(n, -1)[:, size:] = owners_errors.reshape(-1)[size:] = mean[size:] = 0
        slow = slow - outer_step(mean)
    return slow[:size]


def nesterov():
    momentum = 0

    def step(mean):
        nonlocal momentum
        momentum = 0.5 * momentum + mean
        return mean + 0.5 * momentum

    return step


@pytest.mark.parametrize("place", PLACES)
def test_without_quantization_it_is_diloco(place):
    target = targets(4)
    params, _ = states(cj.diloco(optax.sgd(RATE), every=EVERY, wire=None), PLACES[place](4), target, 8)[-1]
    np.testing.assert_allclose(as_vectors(params), np.tile(numpy_diloco(target, 4, nesterov()), (4, 1)), atol=2e-6)


def test_the_outer_optimizer_sees_the_mean_so_it_need_not_be_linear():
    target, clipping = targets(4), optax.chain(optax.clip(0.05), optax.sgd(1.0))
    expected = numpy_diloco(target, 3, lambda mean: mean.clip(-0.05, 0.05))
    params, _ = states(cj.diloco(optax.sgd(RATE), clipping, EVERY, wire=None), 4, target, 6)[-1]
    np.testing.assert_allclose(as_vectors(params)[0], expected, atol=1e-6)


@pytest.mark.parametrize(
    ("wire", "decay", "num_workers", "place"),
    [
        ("int2", 0.9, 6, "shared devices"),
        ("int1", 0.95, 3, "mesh"),
        ("int4", 0.0, 2, "simulated"),
        ("int8", 0.9, 7, "mesh"),
    ],
)
def test_with_quantization_it_is_two_hops_with_error_feedback_and_all_workers_have_the_same_bits(
    wire, decay, num_workers, place
):
    algorithm = cj.diloco(optax.sgd(RATE), every=EVERY, wire=wire, error_decay=decay)
    with jax.enable_x64(True):  # in float32 some value would fall on the other side of a threshold
        target = targets(num_workers, np.float64)
        history = states(algorithm, PLACES[place](num_workers), target, 6)
    for params, state in history[::EVERY]:
        for tree in (params, state.slow):
            assert {row.tobytes() for row in as_vectors(tree)} == {as_vectors(state.slow)[0].tobytes()}
    expected = numpy_diloco(target, 3, nesterov(), wire, decay)
    np.testing.assert_allclose(as_vectors(history[-1][0])[0], expected, rtol=1e-5, atol=1e-7)


def test_for_tpus_the_owners_means_are_padded_to_what_they_gather(monkeypatch):
    monkeypatch.setattr(tpus, "mesh_platform", lambda: "tpu")
    algorithm, mesh = cj.diloco(optax.sgd(RATE), every=EVERY), PLACES["mesh"](4)
    with jax.enable_x64(True):
        target = targets(4, np.float64)
        state = states(algorithm, mesh, target, EVERY)[-1]
        text = cj.per_worker(step_of(algorithm), mesh, ["t"]).lower(state, as_tree(target), jnp.int32(0)).as_text()
    assert re.findall(r"all_gather.*-> tensor<(\w+)>", text) == ["4096xui8"]
    np.testing.assert_allclose(as_vectors(state[0])[0], numpy_diloco(target, 1, nesterov(), "int2"), 1e-5, 1e-7)


@pytest.mark.parametrize("wire", ["int1", "int2"])
def test_few_bits_keep_zero_leaves_and_finite_values_and_are_not_for_gossip(wire):
    x = jnp.array([3e38, -3e38, 0.0, 0.0, 1e-9, -1e-9, np.inf])
    sent = jax.jit(Wire(wire).with_seams([2, 4, 6]).quantize)(x)
    np.testing.assert_allclose(sent, [3e38, -3e38, 0, 0, 1e-9, -1e-9, 0], rtol=2**-8)
    with pytest.raises(ValueError, match="`wire` must be None or one of"):
        cj.crossover(4, wire=wire)


@pytest.mark.parametrize(("wire", "bits"), [("int1", 1 + 1 / 16), ("int2", 2 + 1 / 8), ("int4", 4 + 1 / 8), (None, 32)])
@pytest.mark.parametrize("num_workers", [2, 32])
def test_a_worker_sends_its_model_twice_at_most_and_only_in_an_outer_step(wire, bits, num_workers):
    algorithm, x = cj.diloco(optax.sgd(RATE), wire=wire), jnp.zeros(2**15)
    norms = (num_workers - 1) * (8 if wire is None else 2)  # an all-reduce of all, or its own behind each message
    sent = [
        wire_bytes(lambda x, t=t: algorithm.update(x, algorithm.init(x), x, t), x, num_workers=num_workers)
        for t in (18, 19)
    ]
    assert sent == [0, 2 * (num_workers - 1) / num_workers * x.size * bits / 8 + norms]


def test_sharded_workers_agree_and_their_errors_are_sharded_and_hold_all_that_was_not_sent():
    """φ minus the mean error is where the exact mean would have led."""
    mesh = cj.make_mesh(2, {"fsdp": 2}, devices=jax.devices()[:4])
    specs, target = {"a": P(None, "fsdp"), "b": P(), "c": P("fsdp")}, targets(2)
    algorithm = cj.diloco(optax.sgd(RATE), optax.sgd(1.0), EVERY, specs=specs)
    params = as_tree(target[0])
    all_specs = specs, cj.state_specs(jax.eval_shape(algorithm.init, params), params, specs)
    assert optax.tree.get(all_specs[1], "error") == specs
    step = cj.per_worker(step_of(algorithm), mesh, ["t"], out_specs=all_specs)
    state = first_state(algorithm, mesh, specs=all_specs)
    for t in range(EVERY):
        state = step(state, as_tree(target), jnp.int32(t))
    cj.check_copies(state[0])
    error = as_vectors(optax.tree.get(state[1], "error")).mean(0)
    assert np.abs(error).max() > 0.01
    np.testing.assert_allclose(as_vectors(state[0])[0] - error, numpy_diloco(target, 1, lambda x: x), atol=1e-6)


def test_a_period_has_no_conditional_and_is_its_single_steps():
    mesh, algorithm = PLACES["mesh"](4), cj.diloco(optax.sgd(RATE), every=EVERY)
    with jax.enable_x64(True):
        target = targets(4, np.float64)
        batches = as_tree(np.stack([target] * EVERY, axis=1))
        whole = cj.period(lambda *arguments: (step_of(algorithm)(*arguments), ()), EVERY)
        state = first_state(algorithm, mesh, np.float64)
        run = cj.per_worker(whole, mesh, (2,)).lower(state, batches, 0).compile()
        for first in (0, EVERY):
            state, _ = run(state, batches, first)
    assert collectives(run.as_text()) == {"all-to-all": 1, "all-gather": 1}
    np.testing.assert_allclose(as_vectors(state[0])[3], numpy_diloco(target, 2, nesterov(), "int2"), atol=1e-9)


@pytest.mark.parametrize("wire", [None, "int2"])
def test_without_norms_a_worker_that_is_not_finite_counts_as_unchanged_and_takes_the_others_step(wire):
    algorithm = cj.diloco(optax.sgd(RATE), every=EVERY, wire=wire, refuse_outliers=False)
    step, target = cj.per_worker(step_of(algorithm), 4, ["t"], donate=False), targets(4)
    target[2] = 0
    params, state = step(first_state(algorithm, 4), as_tree(target), 0)
    broken = params | {"c": params["c"].at[2, 5].set(np.nan)}
    results = [step((each, state), as_tree(target), 1) for each in (params, broken)]
    assert np.abs(as_vectors(results[0][0])).max() > 0.1
    jax.tree.map(np.testing.assert_array_equal, *results)


def test_as_optax_leaves_frozen_and_unchosen_leaves_out_of_the_outer_step():
    tx = cj.as_optax(cj.diloco(optax.sgd(RATE), every=EVERY, leaves=lambda name: name != "b"))

    def step(state, target):
        params, own = state
        updates, own = tx.update(jax.tree.map(jnp.subtract, params, target) | {"c": None}, own, params)
        return params | {name: params[name] + updates[name] for name in "ab"}, own

    run, state, target = cj.per_worker(step, 4), first_state(tx, 4), as_tree(targets(4))
    for _ in range(EVERY):
        state = run(state, target)
    params, own = state
    assert not np.any(params["c"])
    np.testing.assert_allclose(params["b"], (1 - (1 - RATE) ** EVERY) * target["b"], rtol=1e-5)
    cj.check_copies(own.algorithm.slow)
    np.testing.assert_allclose(params["a"], own.algorithm.slow["a"], atol=1e-6)
    assert np.corrcoef(np.ravel(params["a"][0]), target["a"].mean(0).ravel())[0, 1] > 0.8


@pytest.mark.slow
def test_bfloat16_parameters_keep_their_dtype_under_strict_promotion():
    with jax.numpy_dtype_promotion("strict"), jax.numpy_rank_promotion("raise"):
        history = states(cj.diloco(optax.sgd(RATE), every=EVERY), 4, targets(4, jnp.bfloat16), 2)
    assert {leaf.dtype for leaf in jax.tree.leaves(history[-1])} == {jnp.dtype(jnp.bfloat16)}
    cj.check_copies(history[-1][0])


@pytest.mark.parametrize("place", ["mesh", "simulated"])
def test_isoloco_equalizes_each_layers_matrix_of_the_mean_change_and_no_vector(place):
    where = PLACES[place](3)
    rng = np.random.default_rng(0)
    shapes = {"query": (2, 6, 2, 2), "norm": (2, 4)}  # stacked layers; heads have two axes
    changes = {name: rng.normal(size=(3, *shape)).astype(np.float32) for name, shape in shapes.items()}
    equalize = cj.equalize_singular_values(lambda _: {"query": (1, (2, 3)), "norm": None})
    algorithm = cj.diloco(optax.sgd(1.0), optax.chain(equalize, optax.sgd(1.0)), every=1, wire=None)
    params = {name: np.zeros(shape, np.float32) for name, shape in shapes.items()}
    step = cj.per_worker(lambda params, grads: algorithm.update(grads, algorithm.init(params), params, 0)[0], where)
    params = step(cj.copies(params, where), changes)
    cj.check_copies(params)
    left, values, right = np.linalg.svd(changes["query"].mean(0).reshape(2, 6, 4), full_matrices=False)
    expected = values.mean(-1)[:, None, None] * left @ right
    np.testing.assert_allclose(params["query"][0], -expected.reshape(shapes["query"]), atol=1e-5)
    np.testing.assert_allclose(params["norm"][0], -changes["norm"].mean(0), atol=1e-6)


def test_workers_that_begin_apart_are_named():
    algorithm = cj.diloco(optax.sgd(RATE), every=EVERY)
    params = jnp.arange(4.0)
    step = cj.per_worker(lambda params, state: algorithm.update(params, state, params, 1), 4)
    with pytest.raises(ValueError, match=r"as does `diloco`, but .* differs between workers 0 and 1"):
        step(params, jax.vmap(algorithm.init)(params))


def test_mistakes_name_their_argument():
    with pytest.raises(ValueError, match=r"`wire` must be None or one of .*int2, int1, got 'int3'"):
        cj.diloco(optax.sgd(RATE), wire="int3")
    with pytest.raises(ValueError, match="`error_decay` must be from 0 to 1, got 2"):
        cj.diloco(optax.sgd(RATE), error_decay=2)
    with pytest.raises(ValueError, match=r"`error_decay` must be at most 0.95 with the wire int2, got 0.99"):
        states(cj.diloco(optax.sgd(RATE), error_decay=0.99), 4, targets(4), 1)
    with pytest.raises(ValueError, match="`outer_optimizer` must take the same step on all workers"):
        cj.diloco(optax.sgd(RATE), optax.noisy_sgd(0.1, key=0)).init(jnp.zeros(3))
