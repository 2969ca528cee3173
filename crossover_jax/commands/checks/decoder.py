"""Defines the one-layer decoder and the synthetic text on which `doctor` checks training.

The hidden matrices are stacked into one array, which keeps compilation short.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax.algorithms.roles import Role

VOCABULARY, SEQUENCE, NUM_HEADS, NUM_MATRICES = 32, 16, 4, 6
ROLES = {
    "embedding": Role("table", (0,), (1,)),
    "hidden": Role("matrix", (1,), (2,)),
    "head": Role("head", (0,), (1,)),
}
Params = dict[str, jax.Array]


def initial_params(width: int) -> Params:
    """Draw the decoder's initial weights with numpy, so that they have the same bits on any device."""
    rng = np.random.default_rng(0)

    def normal(scale: float, *shape: int) -> jax.Array:
        return jnp.asarray(scale * rng.standard_normal(shape, np.float32))

    return {
        "embedding": normal(1.0, VOCABULARY, width),
        "hidden": normal(width**-0.5, NUM_MATRICES, width, width),
        "head": normal(1 / width, width, VOCABULARY),
    }


def tokens(step: int, num_workers: int, rows: int) -> np.ndarray:
    """Generate one step's synthetic batch of tokens, `[workers × rows, SEQUENCE + 1]`.

    Each token is the previous one plus a stride: usually 1, and otherwise a value that depends on the worker. Workers
    thus have different data, so a message from the wrong peer changes the result.
    """
    rng = np.random.default_rng(step)
    shape = (num_workers, rows, SEQUENCE + 1)
    worker_strides = 2 + np.arange(num_workers)[:, None, None] % 7
    strides = np.where(rng.random(shape) < 0.75, 1, worker_strides)
    strides[..., 0] = rng.integers(VOCABULARY, size=shape[:2])
    return (strides.cumsum(-1) % VOCABULARY).astype(np.int32).reshape(-1, SEQUENCE + 1)


def loss(params: Params, tokens: jax.Array) -> jax.Array:
    """Compute the decoder's mean cross-entropy of the next token."""
    query, key, value, out, up, down = params["hidden"]
    x = params["embedding"][tokens[:, :-1]]
    heads = [(_rms_norm(x) @ matrix).reshape(*x.shape[:2], NUM_HEADS, -1) for matrix in (query, key, value)]
    x += jax.nn.dot_product_attention(*heads, is_causal=True).reshape(x.shape) @ out
    x += jax.nn.gelu(_rms_norm(x) @ up) @ down
    return optax.softmax_cross_entropy_with_integer_labels(_rms_norm(x) @ params["head"], tokens[:, 1:]).mean()


def _rms_norm(x: jax.Array) -> jax.Array:
    return x * jax.lax.rsqrt(jnp.square(x).mean(-1, keepdims=True) + 1e-6)
