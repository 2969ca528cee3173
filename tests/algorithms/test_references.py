"""Differences to a shared reference, in `mix_relative`, `crossover_sgd` and `outer`, against numpy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax._jaxpr.guard import collectives
from crossover_jax.costs.traced import trace_worker
from tests.oracles import mix_by_matrices, quantize_in_blocks

WORKERS, SIZE, STEPS = 4, 1200, 6
POOL, CUT, TABLE = cj.topology.latin(WORKERS, 3), cj.by_size(3), cj.topology.shuffle(3, 3)
PARTS = {"pool": POOL, "cut": CUT, "table": TABLE, "wire": "int4"}
SGD, OUTER_RATE = optax.sgd(1.0), 0.7
FIRST = np.random.default_rng(0).normal(size=SIZE).astype(jnp.bfloat16).astype(np.float32)  # as weights are published


def outer(**options):
    return cj.outer(SGD, optax.sgd(OUTER_RATE), cj.gossip(**PARTS), every=2, **options)


FORMS = {
    "after": lambda **options: cj.mix_relative(SGD, cj.gossip(**PARTS), **options),
    "overlap": lambda **options: cj.mix_relative(SGD, cj.gossip(**PARTS), overlap=True, **options),
    "crossover_sgd": lambda **options: cj.crossover_sgd(SGD, WORKERS, relative=True, **PARTS, **options),
    "outer": lambda **options: outer(relative=True, **options),
    "outer, overlap": lambda **options: outer(relative=True, overlap=True, **options),
}


def place(name):
    return WORKERS if name == "simulated" else cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])


def gradient(t):
    return 1e-2 * np.random.default_rng(1 + t).normal(size=(WORKERS, SIZE)).astype(np.float32)


def stepper(algorithm, where):
    return cj.per_worker(lambda state, g, t: algorithm.update(g, state[1], state[0], t), where, replicated=(2,))


def run(step, state, steps):
    for t in steps:
        state = step(state, gradient(t), jnp.int32(t))
    return state


def exchanged(x, count):
    """x + (W − 1) Q(x − r), where each segment is rounded by itself."""
    sent = np.hstack([quantize_in_blocks(segment, 7) for segment in np.split(x - FIRST, 3, axis=1)])
    return x + mix_by_matrices(sent, count, POOL, CUT, TABLE) - sent


def in_numpy(form):
    x = slow = np.tile(FIRST.astype(np.float64), (WORKERS, 1))
    for t in range(STEPS):
        if form == "overlap":
            x = exchanged(x, t)
        x = x - gradient(t)
        if form in ("after", "crossover_sgd"):
            x = exchanged(x, t)
        if form == "outer" and t % 2:
            x = slow = exchanged(slow + OUTER_RATE * (x - slow), t // 2)
        if form == "outer, overlap" and t % 2:
            x = slow = exchanged(slow, t // 2) + OUTER_RATE * (x - slow)
    return x


@pytest.mark.each_value_once
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("where", ["simulated", "mesh"])
@pytest.mark.parametrize("dtype", [None, "bfloat16"])
def test_each_form_is_its_model_in_numpy_keeps_the_sum_and_resumes_to_the_same_bits(form, where, dtype):
    algorithm, where = FORMS[form](reference_dtype=dtype), place(where)
    with jax.enable_x64():  # in float32 a value now and then rounds to the next of the 15 levels
        first = jnp.asarray(FIRST, jnp.float64)
        step = stepper(algorithm, where)
        halfway = run(step, cj.copies((first, algorithm.init(first)), where), range(3))
        saved = jax.tree.map(lambda x: jax.device_put(np.array(x), x.sharding), halfway)
        x, state = jax.device_get(run(step, halfway, range(3, STEPS)))
        resumed = run(stepper(FORMS[form](reference_dtype=dtype), where), saved, range(3, STEPS))
    np.testing.assert_allclose(x, in_numpy(form), rtol=0, atol=1e-7)
    rate = OUTER_RATE if form.startswith("outer") else 1.0
    moved = -rate * sum(gradient(t).astype(np.float64) for t in range(STEPS))
    np.testing.assert_allclose(x.sum(0), (FIRST + moved).sum(0), rtol=0, atol=1e-12)
    jax.tree.map(np.testing.assert_array_equal, (x, state), jax.device_get(resumed))
    assert state.reference.dtype == jnp.dtype(dtype or np.float64)
    np.testing.assert_array_equal(state.reference.astype(np.float32), np.tile(FIRST, (WORKERS, 1)))


@pytest.mark.parametrize("form", FORMS)
def test_without_renewals_only_permutes_are_sent(form):
    algorithm = FORMS[form]()
    traced = trace_worker(algorithm.update, FIRST, algorithm.init(FIRST), FIRST, np.int32(0), axes={"worker": WORKERS})
    assert {x.primitive.name for x in collectives(traced.jaxpr, {"worker"})} == {"ppermute"}


@pytest.mark.parametrize(
    "make",
    [
        lambda: cj.mix_relative(SGD, cj.gossip(**PARTS), renew_every=2, reference_dtype="bfloat16"),
        lambda: cj.mix_relative(SGD, cj.average(wire="int8"), reference_dtype="bfloat16"),
        lambda: cj.outer(SGD, None, cj.average(wire="int8"), every=2, relative=True, reference_dtype="bfloat16"),
    ],
    ids=["renewed", "following", "following outer steps"],
)
def test_a_narrow_reference_that_moves_is_the_rounded_mean_on_all_workers(make):
    algorithm = make()
    x, state = run(stepper(algorithm, WORKERS), cj.copies((FIRST, algorithm.init(FIRST)), WORKERS), range(4))
    mean = FIRST - sum(gradient(t) for t in range(4)).mean(0)
    reference = np.asarray(state.reference)
    assert reference.dtype == jnp.bfloat16
    np.testing.assert_allclose(np.mean(x, 0), mean, atol=1e-5)
    np.testing.assert_allclose(reference[0].astype(np.float32), mean, rtol=2**-7, atol=1e-3)
    assert (reference == reference[0]).all()


def test_leaves_that_stay_at_home_have_no_reference_and_a_reference_is_never_wider_or_infinite():
    params = {"base": jnp.ones(9), "lora": jnp.full(9, 1e6), "lora_narrow": jnp.ones(9, jnp.bfloat16)}
    mix = cj.crossover(WORKERS, leaves=lambda name: "lora" in name)
    algorithm = cj.mix_relative(SGD, mix, reference_dtype="float16")
    state = algorithm.init(params)
    assert state.reference["base"] is None
    assert state.reference["lora_narrow"].dtype == jnp.bfloat16
    np.testing.assert_array_equal(state.reference["lora"], np.full(9, 65504, np.float16))
    grads = jax.tree.map(lambda x: np.arange(WORKERS, dtype=x.dtype)[:, None] * np.ones(9, x.dtype), params)
    after, _ = stepper(algorithm, WORKERS)(cj.copies((params, state), WORKERS), grads, 0)
    np.testing.assert_array_equal(after["base"], 1 - grads["base"])
    np.testing.assert_array_equal(np.sum(after["lora"], 0), 4e6 - 6)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: cj.mix_relative(SGD, cj.average(), reference_dtype="int8"), "a floating-point dtype, .* got 'int8'"),
        (lambda: cj.mix_relative(SGD, cj.average(), reference_dtype="bf16"), "a floating-point dtype, .* got 'bf16'"),
        (lambda: cj.crossover_sgd(SGD, WORKERS, reference_dtype="bfloat16"), "pass `relative=True`"),
        (lambda: outer(reference_dtype="bfloat16"), "pass `relative=True`"),
    ],
)
def test_a_dtype_that_no_reference_can_have_is_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
