"""Users' programs through every pass over traced programs, in every way of running JAX. `jax.vmap` is the oracle.

CI runs this on the newest JAX too. An upgrade flag turns on what a later JAX will do by default.
"""

import contextlib
import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import crossover_jax as cj
from crossover_jax._jaxpr import chunks
from crossover_jax._jaxpr.convolutions import with_channels_last
from crossover_jax.costs.traced import operations, wire_bytes

WORKERS = 4
WIDTH = 6
ALL_REDUCE = 2 * (WORKERS - 1) / WORKERS * 4 * WIDTH  # bytes of one `centered`
UPGRADE_FLAGS = (
    *("jax_remat3", "jax_scan3", "jax_custom_vjp3", "jax_custom_jvp3", "jax_softmax_custom_jvp"),
    *("jax_remat_barrier_no_cotangents", "jax_enable_custom_prng"),
)
WEIGHTS = np.random.default_rng(0).normal(0, 0.3, (WORKERS, WIDTH, WIDTH)).astype(np.float32)
BATCH = np.random.default_rng(1).normal(0, 1, (WORKERS, 3, WIDTH)).astype(np.float32)
POSITIONS = np.linspace(0, 1, WIDTH, dtype=np.float32)[None]


@contextlib.contextmanager
def upgraded(flag):
    if flag not in jax.config.values:
        pytest.skip(f"this JAX has no {flag}")
    before = jax.config.values[flag]
    jax.config.update(flag, True)
    try:
        yield
    finally:
        jax.config.update(flag, before)


def running(way):
    return {"plain": contextlib.nullcontext, "without jit": jax.disable_jit}.get(way, lambda: upgraded(way))()


def dense(w, x):
    return jnp.tanh(x @ w)


def convolution(w, x):
    return jnp.tanh(lax.conv(x[:, :, None], w[:, :, None], (1,), "SAME")[:, :, 0])


def centered(x):
    return x - lax.pmean(x.mean(0), "worker")[None]


def layers(w, x):
    return convolution(w, centered(dense(w, x)))


def with_custom_vjp(w, x):
    function = jax.custom_vjp(layers)
    function.defvjp(lambda w, x: (layers(w, x), (w, x)), lambda saved, g: (saved[0] * g.sum(), g))
    return function(w, x)


def with_custom_jvp(w, x):
    function = jax.custom_jvp(layers)
    function.defjvp(lambda primals, tangents: (layers(*primals), tangents[1]))
    return function(w, x)


def gradient(forward):
    return jax.grad(lambda w, x: jnp.square(forward(w, x)).sum())


def with_dropout(w, x):
    key = jax.random.fold_in(jax.random.key(0), lax.axis_index("worker"))
    return dense(w, dense(w, x) * jax.random.bernoulli(key, 0.5, (1, WIDTH)))


# Each with the number of times that it calls `centered`, and of its products of 3 × WIDTH × WIDTH.
PROGRAMS = {
    "a convolution's gradient": (lambda w, x: gradient(convolution)(w, x), 0, 2),
    "a gradient through a collective": (lambda w, x: gradient(layers)(w, x), 2, 5),
    "jit": (lambda w, x: jax.jit(lambda w, x: layers(w, x + POSITIONS))(w, x), 1, 2),
    "checkpoint": (lambda w, x: jax.checkpoint(lambda w, x: layers(w, x + POSITIONS))(w, x), 1, 2),
    "scan": (lambda w, x: lax.scan(lambda x, _: (layers(w, x), None), x, length=2)[0], 2, 4),
    "a shared condition": (lambda w, x: lax.cond(jnp.sin(1.0) > 0, lambda: layers(w, x), lambda: x), 1, 2),
    "custom_vjp": (with_custom_vjp, 1, 2),
    "custom_jvp": (with_custom_jvp, 1, 2),
    "dropout": (with_dropout, 0, 2),
    "functions of jax.nn": (lambda w, x: gradient(lambda w, x: jax.nn.softmax(jax.nn.relu(x @ w)))(w, x), 0, 2),
}
WAYS = ["plain", "without jit", *UPGRADE_FLAGS]


def places():
    yield WORKERS
    yield cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])
    yield cj.on_devices(WORKERS, jax.devices()[:2])


def by_vmap(program, weights=WEIGHTS, batch=BATCH):
    return jax.vmap(program, axis_name="worker")(weights, batch)


@functools.cache
def of_all_and_of_one(program):
    """What `vmap` gives for all workers, and for the first alone. Call it outside of `running`."""
    return jax.jit(lambda w, x: (by_vmap(program, w, x), by_vmap(program, w[:1], x[:1])))(WEIGHTS, BATCH)


@contextlib.contextmanager
def unless_jax_fails_too(program, way):
    try:
        yield
    except Exception:
        try:
            by_vmap(program)
        except NotImplementedError as error:
            pytest.skip(f"JAX itself cannot map this program under {way}: {error}")
        raise


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gives_what_vmap_gives(name, way):
    program, *_ = PROGRAMS[name]
    expected, alone = of_all_and_of_one(program)
    with running(way), unless_jax_fails_too(program, way):
        for workers in places():
            if way != "without jit" or workers == WORKERS:  # an eager `shard_map` compiles each operation
                actual = cj.per_worker(program, workers, donate=False, chunk_size=1)(WEIGHTS, BATCH)
                np.testing.assert_allclose(actual, expected, atol=1e-5, err_msg=str(workers))
        actual = cj.per_worker(with_channels_last(program), 1, donate=False)(WEIGHTS[:1], BATCH[:1])
        np.testing.assert_allclose(actual, alone, atol=1e-5)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", PROGRAMS)
def test_bytes_and_operations_are_counted(name, way):
    program, num_collectives, num_products = PROGRAMS[name]
    with running(way):
        assert wire_bytes(program, WEIGHTS[0], BATCH[0], num_workers=WORKERS) == num_collectives * ALL_REDUCE
        assert operations(program, WEIGHTS[0], BATCH[0], axes={"worker": WORKERS}) == num_products * 6 * WIDTH**2


@pytest.mark.parametrize("way", ["plain", *UPGRADE_FLAGS])
@pytest.mark.parametrize("name", [name for name, (_, num_collectives, _) in PROGRAMS.items() if num_collectives])
def test_a_collective_that_a_worker_may_skip_is_refused(name, way):
    program, *_ = PROGRAMS[name]

    def step(w, x):
        return lax.cond(x.sum() > 0, lambda: program(w, x).sum(), lambda: x.sum())

    with running(way), pytest.raises(ValueError, match=rf"differs between workers, as at .*{re.escape(__file__)}:\d+"):
        cj.per_worker(step, WORKERS).trace(WEIGHTS, BATCH)


def in_custom_vjp(function, x):
    wrapped = jax.custom_vjp(function)
    wrapped.defvjp(lambda x: (function(x), None), lambda _, g: (g,))
    return wrapped(x)


def in_custom_jvp(function, x):
    wrapped = jax.custom_jvp(function)
    wrapped.defjvp(lambda primals, tangents: (function(*primals), *tangents))
    return wrapped(x)


def after_a_turn_of_a_scan(function, x):
    """The condition reads zeros in the first turn, and a worker's own values only in the second."""
    return lax.scan(lambda carry, _: (function(carry) + x, None), jnp.zeros_like(x), length=2)[0]


WRAPPERS = [lambda function, x: jax.checkpoint(function)(x), in_custom_vjp, in_custom_jvp, after_a_turn_of_a_scan]


@pytest.mark.parametrize("way", ["plain", *UPGRADE_FLAGS])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_condition_inside_a_wrapper_is_refused_too(wrapper, way):
    def sometimes(x):
        return lax.cond(x.sum() > 0, centered, lambda x: x, x)

    with running(way), pytest.raises(ValueError, match="differs between workers"):
        cj.per_worker(lambda x: wrapper(sometimes, x), WORKERS).trace(BATCH)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_is_exported_with_a_symbolic_batch(name):
    program, *_ = PROGRAMS[name]
    batch = jax.ShapeDtypeStruct(jax.export.symbolic_shape(f"{WORKERS}, rows, {WIDTH}"), np.float32)
    exported = jax.export.export(jax.jit(cj.per_worker(program, WORKERS, donate=False)))(WEIGHTS, batch)
    np.testing.assert_allclose(exported.call(WEIGHTS, BATCH), of_all_and_of_one(program)[0], atol=1e-5)


def test_a_large_mlp_runs_without_jit(monkeypatch):
    large = jax.ShapeDtypeStruct((WORKERS, 1 << 19, WIDTH), np.float32)
    program = gradient(lambda w, x: dense(w, dense(w, x)) / len(x))
    assert "scan" in str(jax.make_jaxpr(cj.per_worker(program, WORKERS))(WEIGHTS, large))
    # A batch and a budget that shrink alike give the same chunks.
    batch = np.ones((WORKERS, large.shape[1] >> 13, WIDTH), np.float32)
    monkeypatch.setattr(chunks, "CPU_ACTIVATION_BYTES", chunks.CPU_ACTIVATION_BYTES >> 13)
    assert "scan" in str(jax.make_jaxpr(cj.per_worker(program, WORKERS))(WEIGHTS, batch))
    with jax.disable_jit():
        actual = cj.per_worker(program, WORKERS, donate=False)(WEIGHTS, batch)
    np.testing.assert_allclose(actual, jax.jit(functools.partial(by_vmap, program))(WEIGHTS, batch), atol=1e-6)


def test_an_opaque_primitive_that_uses_the_axis_is_never_zero_bytes():
    from jax.extend import core

    (collective,) = jax.make_jaxpr(lambda x: lax.psum(x, "worker"), axis_env=[("worker", WORKERS)])(1.0).eqns
    opaque = core.Primitive("opaque")
    opaque.def_effectful_abstract_eval(lambda x: (x, collective.effects))
    with pytest.raises(ValueError, match="got opaque over axis 'worker'"):
        wire_bytes(opaque.bind, BATCH[0], num_workers=WORKERS)
    with pytest.raises(ValueError, match="`opaque` over axis 'worker' must not stand in a condition"):
        cj.per_worker(lambda x: lax.cond(x.sum() > 0, opaque.bind, lambda x: x, x), WORKERS).trace(BATCH)
    with pytest.raises(ValueError, match="`opaque` over axis 'worker'"):
        cj.per_worker(opaque.bind, cj.on_devices(WORKERS, jax.devices()[:2])).trace(BATCH)
