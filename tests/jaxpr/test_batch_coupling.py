"""What the trace says about a function of a batch, against its values on other batches."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

from crossover_jax._jaxpr.batch_coupling import BY_ROW, Coupling, detect_coupling

KERNEL = np.linspace(-1, 1, 16, dtype=np.float32).reshape(4, 4)
X = np.random.default_rng(0).normal(size=(6, 4)).astype(np.float32)

INDEPENDENT = {
    "cross-entropy": lambda x: optax.softmax_cross_entropy_with_integer_labels(x @ KERNEL, x.argmax(1)),
    "one-hot": lambda x: jax.nn.one_hot(x.argmax(1), 4) * jax.nn.gelu(x),
    "embedding": lambda x: jnp.asarray(KERNEL)[x.argsort(1)],
    "attention": lambda x: jax.nn.dot_product_attention(*[x.reshape(-1, 2, 1, 2)] * 3, is_causal=True),
    "merged with tokens": lambda x: (x.reshape(-1, 2) @ KERNEL[:2]).reshape(len(x), -1),
    "shifted tokens": lambda x: jnp.roll(x, 1, 1) + jnp.pad(x[:, 1:], ((0, 0), (0, 1))) + x.at[:, 0].set(0),
    "scan over time": lambda x: lax.scan(lambda state, column: (state + column,) * 2, x[:, 0], x.T)[1].T.cumsum(1),
    "convolution": lambda x: lax.conv(x[:, None], KERNEL[:, None], (1,), "SAME"),
    "top two": lambda x: lax.top_k(jax.checkpoint(jax.nn.relu)(x), 2)[0],
    "stacked": lambda x: jnp.stack([x, -x], 1),
    "spectrum": lambda x: jnp.abs(jnp.fft.rfft(x)),
    "declared": jax.named_scope(BY_ROW)(lambda x: lax.map(jnp.sin, x)),
}
COUPLED = {
    "negatives": lambda x: jax.nn.logsumexp(x @ x.T, 1),
    "centered": lambda x: x - x.mean(0, keepdims=True),
    "inside jit": jax.jit(lambda x: x / jnp.abs(x).max()),
    "inside a scan": lambda x: lax.scan(lambda y, _: (y - y.min(), None), x, length=2)[0],
    "risk set": lambda x: lax.cumlogsumexp(x, 0),
    "sorted": lambda x: x.sort(0),
    "mixup": lambda x: x + jnp.roll(x, 1, 0),
    "reversed": lambda x: x[::-1],
    "by position": lambda x: x * jnp.arange(len(x), dtype=x.dtype)[:, None],
    "by a constant": lambda x: x * np.arange(len(x), dtype=x.dtype)[:, None],
    "by size": lambda x: x / len(x),
    "reshaped across": lambda x: x.reshape(4, -1).T,
    "first example": lambda x: x - x[:1],
    "first replaced": lambda x: lax.dynamic_update_slice(x, KERNEL[:1], (0, 0)),
    "scattered": lambda x: x.at[0].set(0),
    "looked up": lambda x: x.at[x.argmax(1)].get(mode="clip"),
    "padded": lambda x: lax.pad(x, np.float32(0), [(1, -1, 0), (0, 0, 0)]),
    "window": lambda x: lax.reduce_window(x, 0.0, lax.add, (3, 1), (1, 1), "SAME"),
    "recurrence": lambda x: lax.scan(lambda state, row: (state + row,) * 2, jnp.zeros(4), x)[1],
    "transform": lambda x: jnp.fft.fft(x, axis=0).real,
    "noise": lambda x: x + jax.random.normal(jax.random.key(0), x.shape),
    "callback": lambda x: jax.pure_callback(lambda x: np.asarray(x)[::-1], jax.ShapeDtypeStruct(x.shape, x.dtype), x),
}


@pytest.mark.parametrize("name", INDEPENDENT | COUPLED)
def test_only_a_function_that_gives_the_same_on_parts_of_a_batch_is_called_independent(name):
    function = (INDEPENDENT | COUPLED)[name]
    on_parts = np.concatenate([jax.jit(function)(part) for part in (X[:3], X[3:])])
    is_independent = np.allclose(on_parts, jax.jit(function)(X), atol=1e-6)
    assert is_independent == (name in INDEPENDENT)
    programs = (jax.make_jaxpr(function)(X[:size]) for size in (4, 5))
    assert (detect_coupling(*programs, (4, 5)) == Coupling.NONE) == is_independent
