"""Accumulating the gradients of convolutions on CPUs, against JAX's own gradients."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import crossover_jax as cj
from crossover_jax._jaxpr.convolutions import with_channels_last
from crossover_jax.trainer.core.step import init_state, make_train_step


def normal(*shape):
    return np.random.default_rng(0).normal(0, 0.3, shape).astype(np.float32)


@pytest.mark.parametrize(
    ("images", "filters", "options"),
    [
        ((2, 3, 9), (4, 3, 2), {"window_strides": (2,)}),
        ((2, 4, 7, 6), (6, 2, 3, 2), {"window_strides": (2, 1), "feature_group_count": 2}),
        ((2, 3, 7, 6), (4, 3, 3, 2), {"window_strides": (1, 1), "lhs_dilation": (1, 2), "rhs_dilation": (2, 1)}),
        ((2, 3, 4, 5, 6), (4, 3, 1, 2, 3), {"window_strides": (1, 1, 2)}),
    ],
    ids=["one axis", "groups", "dilated", "three axes"],
)
def test_transposed_convolutions_give_the_same_values_and_gradients(images, filters, options):
    def loss(operands):
        return jnp.sin(lax.conv_general_dilated(*operands, padding=[(1, 0)] * (len(images) - 2), **options)).sum()

    gradients = jax.value_and_grad(loss)
    operands = (normal(*images), normal(*filters))
    actual = jax.jit(with_channels_last(gradients))(operands)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-4), actual, jax.jit(gradients)(operands))


def scanned_loss(layers, model_state, images, key):
    @jax.checkpoint
    def layer(images, filters):
        return jnp.tanh(lax.conv(images, filters, (1, 1), "SAME")), None

    return jnp.square(lax.scan(layer, images, layers)[0]).mean(), (model_state, {})


@pytest.mark.parametrize("is_simulated", [False, True])
def test_micro_batches_convolve_in_the_order_of_the_fast_kernel(is_simulated):
    workers = 2 if is_simulated else cj.make_mesh(2, inner={"data": 2}, devices=jax.devices()[:4])
    algorithm = cj.allreduce_sgd(optax.sgd(1.0))
    layers = normal(2, 4, 4, 3, 3)
    images = normal(2, 6, 4, 8, 8)
    state = cj.copies(init_state(layers, {}, algorithm), workers)
    step = make_train_step(scanned_loss, algorithm, workers, micro_batches=3).lower(state, images, 0).compile()
    assert set(re.findall(r"dim_labels=([\w>-]+)", step.as_text())) == {"b01f_01io->b01f"}
    gradient, _ = jax.grad(scanned_loss, has_aux=True)(layers, {}, np.concatenate(images), None)
    state, _ = step(state, images, 0)
    np.testing.assert_allclose(state.params[0], layers - gradient, atol=1e-6)
