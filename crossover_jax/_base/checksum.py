"""A checksum that depends on neither the sharding nor the kind of device, because it is a sum of integers."""

import jax
import jax.numpy as jnp
from jax import lax

FACTOR = 0x45D9F3B


def checksum_of_words(words: jax.Array) -> jax.Array:
    """The sum of 32-bit words, each mixed one to one with its position. Islands of different versions compare it.

    >>> [checksum_of_words(jnp.array(words, jnp.uint32)).item() for words in ([1, 2], [2, 1])]
    [2473557894, 2180579994]
    """
    for dimension in range(words.ndim):
        words = _mixed(words) + lax.broadcasted_iota(jnp.uint32, words.shape, dimension)
    return jnp.sum(_mixed(words), dtype=jnp.uint32)


def _mixed(words: jax.Array) -> jax.Array:
    return (words ^ (words >> 16)) * jnp.uint32(FACTOR)
