"""Streamed outer steps against numpy, wherever workers can lie."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.costs.compiled import collectives
from crossover_jax.exchange import segments
from tests.algorithms.test_diloco import (
    PLACES,
    RATE,
    SIZES,
    as_tree,
    as_vectors,
    first_state,
    states,
    step_of,
    targets,
)

EVERY = 4
SEGMENT_OF = np.concatenate([np.arange(size) // -(-size // EVERY) for size in SIZES])


def nesterov(mean, momenta, count):
    momenta[0] = 0.5 * momenta[0] + mean
    return mean + 0.5 * momenta[0]


def adam_on_a_schedule(mean, momenta, count):
    momenta[0] = 0.9 * momenta[0] + 0.1 * mean
    momenta[1] = 0.999 * momenta[1] + 0.001 * mean**2
    return 0.1 / count * momenta[0] / (1 - 0.9**count) / (np.sqrt(momenta[1] / (1 - 0.999**count)) + 1e-8)


def numpy_streamed(target, num_steps, delay=2, outer_step=nesterov, segment_of=SEGMENT_OF):
    """θ and φ. A segment's mean change is taken after one step, and overwrites it `delay` steps later."""
    fast, slow, momenta = np.zeros(target.shape), np.zeros(target.shape[1]), np.zeros((2, target.shape[1]))
    means = []
    for t in range(num_steps):
        fast -= RATE * (fast - target)
        means.append((slow - fast).mean(0)[segment_of == t % EVERY])
        if t >= delay:
            at = segment_of == (t - delay) % EVERY
            own = momenta[:, at]
            slow[at] -= outer_step(means[t - delay], own, count=(t - delay) // EVERY + 1)
            momenta[:, at], fast[:, at] = own, slow[at]
    return fast, slow


def streamed(outer_optimizer=None, **options):
    return cj.diloco(optax.sgd(RATE), outer_optimizer, EVERY, stream=True, **options)


def assert_equal_to_numpy(state, expected):
    np.testing.assert_allclose(as_vectors(state[0]), expected[0], atol=3e-6)
    np.testing.assert_allclose(as_vectors(state[1].slow)[-1], expected[1], atol=3e-6)


@pytest.mark.parametrize(("place", "delay"), [("mesh", 2), ("simulated", 0), ("shared devices", 3)])
def test_without_quantization_it_is_numpy(place, delay):
    history = states(streamed(wire=None, delay=delay), PLACES[place](6), targets(6), 14)
    for num_steps in (1, 2, 3, 14):
        assert_equal_to_numpy(history[num_steps], numpy_streamed(targets(6), num_steps, delay))


def test_each_segment_has_its_own_count_of_outer_steps_and_masks_see_names_and_ranks():
    matrices = lambda tree: {name: x.ndim == 2 and name == "a" for name, x in tree.items()}
    decay = optax.masked(optax.trace(0.0), matrices)  # changes nothing, but has a state for some leaves
    outer_optimizer = optax.chain(decay, optax.adam(lambda count: 0.1 / (count + 1)), cj.track_finite())
    with jax.enable_x64(True):
        target = targets(3, np.float64)
        state = states(streamed(outer_optimizer, wire=None), 3, target, 13)[-1]
    assert_equal_to_numpy(state, numpy_streamed(target, 13, outer_step=adam_on_a_schedule))


def test_segments_of_whole_rows_and_of_odd_leaves_cover_each_value_once(monkeypatch):
    monkeypatch.setattr(segments, "LEAST_ROWS", 2)
    cut = segments.Segments(4, "worker")
    tree = [jnp.zeros(shape) for shape in ((3, 3, 5), (2, 5), (), (0, 2), (1,))]
    add = jax.jit(lambda tree, s: cut.write(tree, s, jax.tree.map(lambda x: x + s + 10, cut.read(tree, s))))
    for number in range(-1, 4):
        tree = add(tree, number)
    np.testing.assert_array_equal(tree[0] - 10, np.arange(45).reshape(3, 3, 5) // 15)
    np.testing.assert_array_equal(tree[1] - 10, np.arange(10).reshape(2, 5) // 3)
    assert (tree[2].tolist(), tree[4].tolist()) == (10, [10])


@pytest.mark.slow
def test_with_quantization_phi_has_the_same_bits_on_all_workers_and_all_places_agree():
    with jax.enable_x64(True):  # in float32 some value would fall on the other side of a threshold
        target = targets(4, np.float64)
        results = [jax.device_get(states(streamed(), place(4), target, 14)[-1]) for place in PLACES.values()]
    for result in results:
        assert len({row.tobytes() for row in as_vectors(result[1].slow)}) == 1
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-9), result, results[0])
    exact = numpy_streamed(target, 14)[1]
    assert 0 < np.linalg.norm(as_vectors(results[0][1].slow)[0] - exact) < 0.25 * np.linalg.norm(exact)


def test_the_errors_hold_all_that_phi_lacks_also_on_other_workers():
    """Without decay or inner steps, one period later φ minus the mean error is the workers' first mean."""
    algorithm = cj.diloco(optax.sgd(0.0), optax.sgd(1.0), EVERY, stream=True, wire="int4", error_decay=1.0)
    state, start = (as_tree(targets(4)), first_state(algorithm, 4)[1]), targets(4).mean(0)
    for num_workers, steps in ((4, range(3)), (6, range(3, 5))):
        state = cj.resize(state, cj.overlap_matrix(4, num_workers))
        step = cj.per_worker(step_of(algorithm), num_workers, ["t"])
        for t in steps:
            state = step(state, as_tree(targets(num_workers)), jnp.int32(t))
    cj.check_copies(state[1].slow)
    error = as_vectors(optax.tree.get(state, "error")).mean(0)
    np.testing.assert_allclose(as_vectors(state[1].slow)[0] - error, start, atol=2e-6)


@pytest.mark.parametrize("inner", [{"fsdp": 2}, pytest.param({"data": 2, "fsdp": 2}, marks=pytest.mark.slow)])
def test_each_device_of_a_worker_cuts_its_own_shard_and_sends_in_two_collectives(inner):
    mesh = cj.make_mesh(2, inner, devices=jax.devices()[: 2 * 2 ** len(inner)])
    specs, target = {"a": P(None, "fsdp"), "b": P(), "c": P("fsdp")}, targets(2)
    algorithm, params = streamed(wire=None, specs=specs), as_tree(target[0])
    all_specs = specs, cj.state_specs(jax.eval_shape(algorithm.init, params), params, specs)
    state = first_state(algorithm, mesh, specs=all_specs)
    step = cj.per_worker(step_of(algorithm), mesh, ["t"], out_specs=all_specs)
    for t in range(9):
        state = step(state, as_tree(target), jnp.int32(t))
    of_shards = [np.tile(np.arange(640).reshape(20, 32) // 160, 2), np.arange(7) // 2, np.tile(np.arange(150) // 38, 2)]
    assert_equal_to_numpy(state, numpy_streamed(target, 9, segment_of=np.concatenate(of_shards, axis=None)))


@pytest.mark.slow
def test_leaves_of_many_buckets_and_dtypes_travel_in_two_collectives_in_both_forms():
    params = [jnp.zeros(2**20), jnp.zeros(2**20), jnp.zeros(30, jnp.bfloat16), jnp.zeros(())]
    for algorithm in (streamed(), cj.diloco(optax.sgd(RATE), every=1)):
        step = cj.per_worker(lambda x, s, t, a=algorithm: a.update(x, s, x, t), PLACES["mesh"](2), ["t"])
        state = cj.abstract_copies((params, algorithm.init(params)), PLACES["mesh"](2))
        text = step.lower(*state, 0).as_text()
        assert (text.count("stablehlo.all_to_all"), text.count("stablehlo.all_gather")) == (1, 1)


def test_a_period_is_its_single_steps_without_a_conditional():
    mesh, algorithm, target = PLACES["mesh"](2), streamed(wire=None), targets(2)
    whole = cj.period(lambda *arguments: (step_of(algorithm)(*arguments), ()), 5)
    arguments = first_state(algorithm, mesh), as_tree(np.stack([target] * 5, axis=1)), 0
    run = cj.per_worker(whole, mesh, (2,)).lower(*arguments).compile()
    assert collectives(run.as_text()).keys() == {"all-to-all", "all-gather"}
    assert_equal_to_numpy(run(*arguments)[0], numpy_streamed(target, 5))


def test_as_optax_leaves_frozen_and_unchosen_leaves_out():
    tx = cj.as_optax(streamed(wire=None, leaves=lambda name: name != "b"))

    def step(state, target):
        params, own = state
        updates, own = tx.update(jax.tree.map(jnp.subtract, params, target) | {"c": None}, own, params)
        return params | {name: params[name] + updates[name] for name in "ab"}, own

    run, state, target = cj.per_worker(step, 4), first_state(tx, 4), as_tree(targets(4))
    for _ in range(7):
        state = run(state, target)
    assert not np.any(state[0]["c"])
    np.testing.assert_allclose(state[0]["b"], (1 - (1 - RATE) ** 7) * target["b"], rtol=1e-5)
    np.testing.assert_allclose(state[0]["a"], as_tree(numpy_streamed(targets(4), 7)[0])["a"], atol=3e-6)


def test_bfloat16_and_complex_parameters_keep_their_dtypes_under_strict_promotion():
    algorithm = streamed()
    params = {"narrow": jnp.ones(9, jnp.bfloat16), "complex": jnp.full((2, 3), 1j, jnp.complex64)}
    with jax.numpy_dtype_promotion("strict"), jax.numpy_rank_promotion("raise"):
        step = cj.per_worker(lambda s, t: algorithm.update(s[0], s[1], s[0], t), 2, ["t"])
        state = cj.copies((params, algorithm.init(params)), 2)
        for t in range(6):
            state = step(state, jnp.int32(t))
    assert step._cache_size() == 1
    first = 1 - 1.5 * RATE  # of the first segment, whose change is that of one step
    assert [state[1].slow[name].ravel()[0].item() for name in params] == [first, first * 1j]


@pytest.mark.parametrize(
    "coupled", [optax.clip_by_global_norm(1.0), cj.equalize_singular_values(), optax.scale_by_trust_ratio()]
)
def test_an_outer_optimizer_that_is_not_elementwise_is_refused(coupled):
    with pytest.raises(ValueError, match=r"`outer_optimizer` must be elementwise with `stream=True`.*`stream=False`"):
        streamed(optax.chain(coupled, optax.sgd(1.0))).init({"w": jnp.zeros((3, 3))})


def test_elementwise_outer_optimizers_are_accepted_and_a_delay_of_a_period_is_not():
    schedule = optax.piecewise_interpolate_schedule("linear", 1.0, {2: 0.5, 4: 0.1})
    for optimizer in (optax.adamw(schedule), optax.lion(0.1), optax.apply_if_finite(optax.rmsprop(0.1), 2)):
        streamed(optax.chain(optax.clip(1.0), optimizer)).init({"w": jnp.zeros((3, 3)), "s": jnp.zeros(())})
    with pytest.raises(ValueError, match="`delay` must be below `every` = 4, got 4"):
        streamed(delay=4)
