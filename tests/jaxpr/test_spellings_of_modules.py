"""The state and the constants of modules of Flax and Equinox change no role."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from flax import linen, nnx

import crossover_jax as cj
from tests.jaxpr.test_spellings import FILTER, HEAD, MATRIX, assert_roles


class Critic(linen.Module):
    @linen.compact
    def __call__(self, x):
        for layer in linen.Conv(4, (2, 2)), linen.DenseGeneral((2, 3)), linen.DenseGeneral(6, (-2, -1)), linen.Dense(2):
            x = jnp.tanh(linen.SpectralNorm(layer, n_steps=2)(x, update_stats=True))
        return x


def test_spectral_normalization_of_linen():
    x = np.ones((5, 3, 3, 2), np.float32)
    variables = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), jax.eval_shape(Critic().init, jax.random.key(0), x))
    loss = lambda params, stats, x: Critic().apply({"params": params, "batch_stats": stats}, x, mutable="batch_stats")
    table = {
        "Conv_0/kernel": FILTER,
        "DenseGeneral_0/kernel": cj.Role("matrix", (0,), (1, 2)),
        "DenseGeneral_1/kernel": cj.Role("matrix", (0, 1), (2,)),
        "Dense_0/kernel": HEAD,
    }
    assert_roles(table, loss, variables["params"], variables["batch_stats"], x)
    roles = cj.weight_roles(lambda variables, x: loss(variables["params"], variables["batch_stats"], x), variables, x)
    assert {name: roles[f"params/{name}"] for name in table} == table


def test_spectral_normalization_of_nnx_on_real_and_fake_examples():
    def make():
        rngs = nnx.Rngs(0)
        layers = (nnx.SpectralNorm(nnx.Linear(4, size, rngs=rngs), rngs=rngs) for size in (4, 2))
        return nnx.Sequential(next(layers), jnp.tanh, next(layers))

    roles = cj.weight_roles(lambda model, x: model(x) - model(-x), nnx.eval_shape(make), np.ones((5, 4), np.float32))
    assert [role for name, role in roles.items() if name.endswith("instance/kernel")] == [MATRIX, HEAD]


def test_a_constant_that_a_module_of_nnx_holds_is_no_layer():
    model = nnx.Dict(w=nnx.Param(jnp.ones((4, 4))), bins=nnx.Variable(jnp.ones(4)), mix=nnx.Variable(jnp.eye(4)))
    loss = lambda model, x: jax.nn.softmax(x @ model.w[...] @ model.mix[...]) @ model.bins[...]
    assert cj.weight_roles(loss, model, np.ones((5, 4)))["w"] == HEAD


def test_spectral_normalization_of_equinox():
    def make(key):
        normalized = lambda size: eqx.nn.SpectralNorm(eqx.nn.Linear(4, size, key=key), "weight", key=key)
        return eqx.nn.make_with_state(eqx.nn.Sequential)([eqx.nn.LayerNorm(4), normalized(4), normalized(2)])

    model, state = eqx.filter_eval_shape(make, jax.random.key(0))
    roles = cj.weight_roles(lambda model, state, x: model(x, state)[0], model, state, np.ones(4, np.float32))
    expected = [cj.Role(kind, (1,), (0,)) for kind in ("matrix", "head")]
    assert [role for name, role in roles.items() if name.endswith("layer/weight")] == expected
