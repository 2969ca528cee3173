"""A checksum that depends on neither the sharding nor the kind of device, because it is a sum of integers."""

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax._base.leaves import travels, widened

FACTOR = 0x45D9F3B


def checksum_of_words(words: jax.Array) -> jax.Array:
    """Compute a checksum of 32-bit words, by hashing each with its position and summing the hashes.

    Keep the formula stable: checksums are stored, and compared between different versions.

    >>> [checksum_of_words(jnp.array(words, jnp.uint32)).item() for words in ([1, 2], [2, 1])]
    [2473557894, 2180579994]
    """
    for dimension in range(words.ndim):
        words = _hash_words(words) + lax.broadcasted_iota(jnp.uint32, words.shape, dimension)
    return jnp.sum(_hash_words(words), dtype=jnp.uint32)


@jax.jit
def checksums(x: jax.Array) -> jax.Array:
    """Compute a 32-bit checksum of each worker's values in an array `[workers, ...]`."""
    if jnp.iscomplexobj(x):
        x = jnp.stack([x.real, x.imag], axis=-1)
    if travels(x):  # canonicalize −0 and NaN, so that equal floats have equal bits
        x = jnp.where(x == 0, 0, jnp.where(jnp.isnan(x), jnp.nan, x.astype(widened(x.dtype))))
    words = lax.bitcast_convert_type(x, jnp.uint32) if x.dtype.itemsize >= 4 else x.astype(jnp.uint32)
    return jax.vmap(checksum_of_words)(words)


def _hash_words(words: jax.Array) -> jax.Array:
    """Scramble the bits of each 32-bit word, one to one."""
    return (words ^ (words >> 16)) * jnp.uint32(FACTOR)
