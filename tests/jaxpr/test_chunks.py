"""Simulated workers that take turns, against `jax.vmap` over all of them."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.experimental import io_callback

import crossover_jax as cj
from crossover_jax._base.axes import set_temporarily
from crossover_jax._jaxpr.chunks import PLANNED_DEVICE, Device

WORKERS = 6


def normal(*shape):
    return np.random.default_rng(sum(shape)).normal(0, 0.3, shape).astype(np.float32)


FILTERS, IMAGES = normal(WORKERS, 3, 3, 2, 2), normal(WORKERS, 2, 3, 5, 5)


def layer(filters, images):
    return jnp.tanh(lax.conv(images, filters, (1, 1), "SAME"))


def two_layers(between):
    return jax.grad(lambda filters, images: jnp.square(layer(filters, between(layer(filters, images)))).mean())


plain = two_layers(lambda x: x)
synchronized = two_layers(lambda x: x - lax.pmean(x.mean(), "worker"))
STEPS = {
    "plain": plain,
    "a collective in the loss": synchronized,
    "the worker's index in the loss": two_layers(lambda x: x * lax.axis_index("worker")),
    "inside jit": jax.jit(synchronized),
    "inside checkpoint": jax.checkpoint(synchronized),
    "inside a loop": lambda w, x: lax.fori_loop(0, 2, lambda _, w: lax.pmean(w - plain(w, x), "worker"), w),
    "under a worker's own condition": lambda w, x: lax.cond(x.sum() > 0, plain, lambda w, x: w, w, x),
    "an unused convolution": lambda w, x: (layer(w, x), w)[1],
}


def assert_ungrouped(compiled):
    assert "group_count" not in compiled.as_text()
    assert set(re.findall(r"dim_labels=([\w>-]+)", compiled.as_text())) <= {"b01f_01io->b01f"}


@pytest.mark.parametrize("name", STEPS)
def test_each_worker_convolves_alone_and_gets_what_vmap_gives(name):
    step = cj.per_worker(STEPS[name], WORKERS, donate=False).lower(FILTERS, IMAGES).compile()
    assert_ungrouped(step)
    expected = jax.jit(jax.vmap(STEPS[name], axis_name="worker"))(FILTERS, IMAGES)
    np.testing.assert_allclose(step(FILTERS, IMAGES), expected, atol=1e-6)


def test_workers_on_two_levels_take_turns():
    step = cj.per_worker(plain, (2, 3), axis=("worker", "fast"), donate=False).lower(FILTERS, IMAGES).compile()
    assert_ungrouped(step)
    np.testing.assert_allclose(step(FILTERS, IMAGES), jax.jit(jax.vmap(plain))(FILTERS, IMAGES), atol=1e-6)


@pytest.mark.parametrize("replicated", [(), (0,), (0, 1)])
def test_jax_differentiates_through_the_turns(replicated):
    arguments = [x[0] if i in replicated else x for i, x in enumerate((FILTERS, IMAGES))]
    simulated = cj.per_worker(layer, WORKERS, replicated, donate=False)
    mapped = jax.vmap(layer, [None if i in replicated else 0 for i in range(2)], axis_size=WORKERS)
    actual, expected = (jax.jit(jax.grad(lambda *x: step(*x).sum()))(*arguments) for step in (simulated, mapped))
    np.testing.assert_allclose(actual, expected, atol=1e-4)


def test_a_shared_condition_stays_shared_and_side_effects_happen_once():
    calls = []

    def step(filters, images, number):
        hidden = layer(filters, images)
        is_due = number > 0
        hidden = layer(filters, hidden)
        lax.cond(is_due, lambda: jax.debug.callback(calls.append, number), lambda: None)
        return layer(filters, hidden)

    simulated = cj.per_worker(step, WORKERS, replicated="number", donate=False)
    for number in (0, 7):
        simulated(FILTERS, IMAGES, number)
    jax.effects_barrier()
    assert calls == [7]


def printing(x):
    jax.debug.print("{}", x.sum())
    return x


def logging(x):
    io_callback(lambda _: None, None, lax.stop_gradient(x.sum()))
    return x


IN_THE_LOSS = {
    "nothing": lambda x: x,
    "a print": printing,
    "a print inside jit": jax.jit(printing),
    "a print inside checkpoint": jax.checkpoint(printing),
    "a callback": logging,
    "the worker's index": lambda x: x * (1 + lax.axis_index("worker")),
}
WEIGHTS, BATCH = normal(24, 4, 128), normal(24, 512, 4)


def gradient_with(name):
    return jax.grad(lambda w, x: IN_THE_LOSS[name](jnp.tanh(jnp.tanh(jnp.tanh(x @ w) @ w.T) @ w).mean()))


@functools.cache
def gradients_by_vmap(name):
    return jax.jit(jax.vmap(gradient_with(name), axis_name="worker"))(WEIGHTS, BATCH)


@pytest.mark.full_compilation
@pytest.mark.parametrize("name", IN_THE_LOSS)
def test_activations_that_would_not_fit_are_computed_in_chunks(name):
    def compiled_for(memory_bytes):
        with set_temporarily(PLANNED_DEVICE, Device("gpu", memory_bytes)):
            return cj.per_worker(gradient_with(name), 24, donate=False).lower(WEIGHTS, BATCH).compile()

    roomy, tight = compiled_for(1 << 30), compiled_for(24 << 20)
    assert tight.memory_analysis().temp_size_in_bytes < 6 << 20 < roomy.memory_analysis().temp_size_in_bytes
    expected = gradients_by_vmap(name if name == "the worker's index" else "nothing")  # side effects change no value
    np.testing.assert_allclose(tight(WEIGHTS, BATCH), expected, atol=1e-6)


@pytest.mark.parametrize(("chunk_size", "lengths"), [(None, []), (6, []), (4, ["2"]), (2, ["3"]), ("auto", ["6"])])
def test_the_user_sets_the_size_of_chunks_or_turns_them_off(chunk_size, lengths):
    step = cj.per_worker(plain, WORKERS, donate=False, chunk_size=chunk_size)
    assert re.findall(r"length=(\d+)", str(jax.make_jaxpr(step)(FILTERS, IMAGES))) == lengths
    np.testing.assert_allclose(step(FILTERS, IMAGES), jax.jit(jax.vmap(plain))(FILTERS, IMAGES), atol=1e-6)


def test_a_chunk_has_at_least_one_worker():
    with pytest.raises(ValueError, match="`chunk_size` must be at least 1, got 0"):
        cj.per_worker(plain, WORKERS, chunk_size=0)
