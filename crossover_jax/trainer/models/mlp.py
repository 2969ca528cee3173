"""Multi-layer perceptrons with dropout."""

import math
from collections.abc import Sequence
from itertools import pairwise

import jax
import jax.numpy as jnp
from flax import nnx
from jax.typing import DTypeLike


class MLP(nnx.Module):
    """Linear layers of `sizes[0] -> ... -> sizes[-1]`, each but the last followed by ReLU and dropout.

    Maps `[batch, ...]` with `sizes[0]` values per example to float32 logits `[batch, sizes[-1]]`. Weights are
    He-uniform, biases zero. Raises `ValueError` for fewer than two sizes or a rate outside [0, 1).
    """

    def __init__(self, sizes: Sequence[int], *, dropout: float = 0.0, dtype: DTypeLike = "float32", rngs: nnx.Rngs):
        if len(sizes) < 2:
            raise ValueError(f"`sizes` must hold input and output at least, got {tuple(sizes)}.")
        if not 0 <= dropout < 1:
            raise ValueError(f"`dropout` must be in [0, 1), got {dropout}.")
        *hidden, last = (
            nnx.Linear(m, n, dtype=dtype, kernel_init=nnx.initializers.he_uniform(), rngs=rngs)
            for m, n in pairwise(sizes)
        )
        self.layers = nnx.List(hidden)
        self.fc = last
        self.dropout = dropout

    def __call__(self, x: jax.Array, *, train: bool, key: jax.Array | None) -> jax.Array:
        x = x.reshape(len(x), -1)
        for k, layer in enumerate(self.layers):
            x = jax.nn.relu(layer(x))
            if train and self.dropout:
                x = _apply_dropout(x, self.dropout, key, k)
        return self.fc(x).astype(jnp.float32)


def _apply_dropout(x: jax.Array, rate: float, key: jax.Array | None, layer: int) -> jax.Array:
    if key is None:
        raise ValueError(f"`key` must be given to train with `dropout` {rate}, got None.")
    keep = jax.random.bernoulli(jax.random.fold_in(key, layer), 1 - rate, x.shape)
    return jnp.where(keep, x / (1 - rate), 0)


def mlp(
    *,
    num_classes: int,
    image_shape: Sequence[int],
    rngs: nnx.Rngs,
    hidden: Sequence[int] = (256,),
    dropout: float = 0.0,
    dtype: DTypeLike = "float32",
) -> MLP:
    """Build an MLP from all values of an image to the classes: by default 784-256-10 for 28x28x1 images."""
    return MLP((math.prod(image_shape), *hidden, num_classes), dropout=dropout, dtype=dtype, rngs=rngs)
