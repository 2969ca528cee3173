"""A model may have fewer parameters than its workers would take segments."""

import jax
import numpy as np
import optax
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.core.algorithms import make_algorithm


def stepped(size, **keys):
    values = np.random.default_rng(0).normal(size=(256, size)).astype(np.float32)
    algorithm = make_algorithm(trainer.load_config(num_workers=256, **keys), optax.sgd(0.0), values[0])

    def step(params):
        return algorithm.update(params, algorithm.init(params), params, 0)[0]

    return values, jax.jit(jax.vmap(step, axis_name="worker"))(values)


@pytest.mark.parametrize("size", [3, 8])
def test_the_default_takes_fewer_segments(size):
    before, after = stepped(size)
    np.testing.assert_allclose(after.mean(0), before.mean(0), atol=1e-6)
    assert (after.var(0) < 0.7 * before.var(0)).all()


@pytest.mark.parametrize("key", ["crossover.segments", "crossover.stream", "crossover_paper.segments"])
def test_a_key_that_asks_for_too_many_is_named(key):
    with pytest.raises(ValueError, match=f"`config.{key}` must make at most as many segments .* 8, got 16"):
        stepped(8, algorithm=key.partition(".")[0], **{key: 16})
