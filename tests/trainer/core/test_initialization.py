from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax.trainer.checkpoints import checksums
from crossover_jax.trainer.core import initialization
from crossover_jax.trainer.task import Variables


def init(num_layers=6):
    keys = jax.random.split(jax.random.key(3), num_layers)
    layers = [jnp.sin(0.1 * jax.random.normal(key, (4, 4))) for key in keys]
    jax.pure_callback(lambda x: pytest.fail("what no variable needs has run"), layers[0], layers[0])
    return Variables({"layers": layers, "given": np.arange(3.0, dtype=np.float32), "scale": 1.0}, {"count": 0})


@pytest.mark.parametrize("many_leaves", [2, 100], ids=["operation by operation", "unoptimized"])
def test_the_variables_are_those_of_jit(many_leaves, monkeypatch):
    monkeypatch.setattr(initialization, "MANY_LEAVES", many_leaves)
    drawn = initialization.initialize_if_small(init, jax.eval_shape(init))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x[()], y, rtol=1e-6, strict=True), drawn, jax.jit(init)())


@pytest.mark.parametrize("num_leaves", [1, 1000])
def test_a_large_model_is_never_on_one_device(num_leaves):
    shapes = Variables([jax.ShapeDtypeStruct((10**8 // num_leaves,), np.float32)] * num_leaves)
    assert initialization.initialize_if_small(pytest.fail, shapes) is None


def test_leaves_of_one_shape_share_the_programs_that_draw_and_check_them(caplog):
    deep = partial(init, num_layers=200)
    with jax.log_compiles():
        drawn = initialization.initialize_if_small(deep, jax.eval_shape(deep))
        checksums.inspect(drawn.params["layers"])
    compilations = [message for message in caplog.messages if message.startswith("Compiling")]
    assert 0 < len(compilations) < 30
    assert max(message.count("float32[4,4]") for message in compilations) == 1
