"""Models with more elements than an int32 can number. Only their shapes exist."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.exchange import lowering, mixing

WORKERS = 4
# Products with a power of two are exact, so the bits do not depend on which multiply-adds XLA fuses.
SGD = optax.sgd(0.125)
MODELS = {
    "two leaves": {"a": (32768, 32768), "b": (32768, 32768)},
    "one long leaf": {"a": (7,), "b": (2**33 + 8,)},
}
ALGORITHMS = {
    "streamed outer steps": lambda: cj.outer(SGD, SGD, cj.crossover(WORKERS, stream=4), every=1),
    "push-sum": lambda: cj.sgp(SGD, WORKERS, pool=cj.topology.pull(WORKERS, 2).transpose()),
    "rows in int4": lambda: cj.crossover_sgd(SGD, WORKERS, cut=cj.by_rows(2), wire="int4", relative=True),
}


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_step_lowers(model, name):
    algorithm, mesh = ALGORITHMS[name](), cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])
    params = {leaf: jax.ShapeDtypeStruct(shape, jnp.float32) for leaf, shape in MODELS[model].items()}
    state = cj.abstract_copies((params, jax.eval_shape(algorithm.init, params)), mesh)

    def step(state, t):
        return algorithm.update(algorithm.model(*state), state[1], state[0], t)

    text = jax.jit(cj.per_worker(step, mesh, replicated=(1,))).trace(state, 0).lower().as_text()
    assert "collective_permute" in text


@pytest.mark.parametrize("name", ALGORITHMS)
def test_the_way_around_large_indices_gives_the_same_bits(name, monkeypatch):
    mesh, rng = cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS]), np.random.default_rng(0)
    grads = {"a": rng.normal(size=(WORKERS, 7)), "b": rng.normal(size=(WORKERS, 3, 1024))}
    params = jax.tree.map(lambda x: jnp.ones(x.shape[1:]), grads)

    def stepped():
        algorithm = ALGORITHMS[name]()

        def step(state, grads, t):
            return algorithm.model(*algorithm.update(grads, state[1], state[0], t))

        state = cj.copies((params, algorithm.init(params)), mesh)
        return cj.per_worker(step, mesh, replicated=(2,), donate=False)(state, grads, np.int32(1))

    expected = stepped()
    monkeypatch.setattr(lowering, "LARGEST_INDEX", 0)
    monkeypatch.setattr(mixing, "LARGEST_INDEX", 0)
    jax.tree.map(np.testing.assert_array_equal, stepped(), expected)
