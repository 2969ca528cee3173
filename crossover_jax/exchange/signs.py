"""Values in one or two bits: a sign and, with two bits, the choice between a small and a large magnitude.

A magnitude is the mean of those that it stands for, which gives the least squared error. Evenly spaced levels would
spend one of four on a block's largest value. All functions take blocks `[blocks, values]`, and a mask of the values
that count; the others have the code 0.
"""

import jax.numpy as jnp
from jax import lax
from jaxtyping import Array

THRESHOLD = 1.25  # times the mean magnitude; for normally distributed values the best is 1.23 (Lloyd–Max)


def to_codes(blocks: Array, mask: Array, bits: int) -> tuple[Array, Array]:
    """Each value's code, whose lowest bit is its sign, and each block's magnitudes: `[blocks, bits]` in bfloat16.

    >>> codes, magnitudes = to_codes(jnp.array([[1.0, -3.0, -8.0]]), jnp.ones((1, 3), bool), bits=2)
    >>> codes.tolist(), magnitudes.tolist()
    ([[0, 1, 3]], [[2.0, 8.0]])
    """
    sizes = jnp.abs(blocks)
    codes = (mask & (blocks < 0)).astype(jnp.uint8)
    magnitudes = _masked_mean(sizes, mask)
    if bits == 2:
        is_large = mask & (sizes > THRESHOLD * magnitudes)
        codes = codes | (is_large.astype(jnp.uint8) << 1)
        magnitudes = jnp.concatenate([_masked_mean(sizes, mask & ~is_large), _masked_mean(sizes, is_large)], axis=1)
    largest = jnp.asarray(jnp.finfo(jnp.bfloat16).max, magnitudes.dtype)
    return codes, jnp.minimum(magnitudes, largest).astype(jnp.bfloat16)


def _masked_mean(sizes: Array, mask: Array) -> Array:
    counts = jnp.maximum(mask.astype(sizes.dtype).sum(1, keepdims=True), 1)
    return jnp.where(mask, sizes / counts, 0).sum(1, keepdims=True)  # the sum of the sizes themselves could overflow


def from_codes(codes: Array, magnitudes: Array) -> Array:
    """The values that codes stand for, in the dtype of the magnitudes."""
    sizes = jnp.where(codes >= 2, magnitudes[:, -1:], magnitudes[:, :1])
    return jnp.where(codes & 1 == 1, -sizes, sizes)


def packed(codes: Array, magnitudes: Array, bits: int) -> Array:
    """The bytes of a vector of codes, whose later parts are in the upper bits, and then those of the magnitudes."""
    per_byte = 8 // bits
    parts = jnp.pad(codes, (0, -codes.size % per_byte)).reshape(per_byte, -1)
    code_bytes = parts[0]
    for i in range(1, per_byte):
        code_bytes = code_bytes | (parts[i] << i * bits)
    return jnp.concatenate([code_bytes, lax.bitcast_convert_type(magnitudes, jnp.uint8).reshape(-1)])


def unpacked(message: Array, size: int, bits: int) -> tuple[Array, Array]:
    """The `size` codes and the magnitudes that `packed` has put into a message."""
    per_byte = 8 // bits
    num_bytes = -(-size // per_byte)
    parts = [(message[:num_bytes] >> i * bits) & (2**bits - 1) for i in range(per_byte)]
    magnitudes = lax.bitcast_convert_type(message[num_bytes:].reshape(-1, bits, 2), jnp.bfloat16)
    return jnp.concatenate(parts)[:size], magnitudes
