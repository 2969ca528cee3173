"""Multiplies bfloat16 matrices with float32 accumulation."""

from functools import partial

import jax
import jax.numpy as jnp
from jax import lax


def float32_einsum(subscripts: str, left: jax.Array, right: jax.Array) -> jax.Array:
    """Compute an einsum of two arrays with a float32 result.

    XLA:CPU lacks this mixed-precision matmul for some layouts, so there the operands are first cast to float32, which
    gives the same result.
    """
    einsum = partial(jnp.einsum, subscripts, preferred_element_type=jnp.float32)
    if left.dtype == jnp.float32:
        return einsum(left, right)

    def widened(left: jax.Array, right: jax.Array) -> jax.Array:
        return einsum(left.astype(jnp.float32), right.astype(jnp.float32))

    return lax.platform_dependent(left, right, cpu=widened, default=einsum)
