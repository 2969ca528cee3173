"""Checksums of trees that stay on their devices, and do not depend on their sharding."""

import zlib

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.checksum import checksum_of_words
from crossover_jax._base.leaves import PyTree, drop_static_leaves


def checksum(tree: PyTree) -> int:
    """Hash the bits of all numbers in a tree, on the devices.

    All hosts must call this. The hash also depends on the order of a leaf's elements.

    >>> checksum({"w": jnp.ones(3)}) == checksum([np.ones(3)]) != checksum([np.ones(3) + 1e-6])
    True
    """
    leaves = [
        x for x in jax.tree.leaves(drop_static_leaves(tree)) if jax.dtypes.issubdtype(jnp.result_type(x), np.number)
    ]
    # Wait for each leaf's program before starting the next: on CPU hosts, concurrent collectives could get mixed up.
    return zlib.crc32(b"".join(np.asarray(_sum_of_bits(leaf)).tobytes() for leaf in leaves))


@jax.jit
def _sum_of_bits(leaf: jax.Array) -> jax.Array:
    """Reduce a leaf's float32 bit patterns to one uint32 checksum."""
    return checksum_of_words(jax.lax.bitcast_convert_type(jnp.real(leaf).astype(jnp.float32), jnp.uint32))
