"""Quantizes values to one or two bits: a sign and, with two bits, a choice between a small and a large magnitude.

Each value becomes a *code* of one or two bits, and each block stores one or two *magnitudes*, its quantization levels.
A magnitude is the mean absolute value of the entries that are rounded to it, which minimizes the squared error. Evenly
spaced levels would waste one of the four codes on the block's largest value.

The quantizers take blocks `[blocks, values]` and a mask of the valid entries. All other entries get the code 0.
"""

import jax.numpy as jnp
from jax import lax
from jaxtyping import Array

# Values above this multiple of the block's mean absolute value get the large magnitude. For normally distributed values
# the optimum is 1.23 (Lloyd–Max).
THRESHOLD = 1.25
ZERO_THRESHOLD = 0.75  # the same threshold for a choice between zero and one magnitude; the optimum is 0.77


def to_codes(blocks: Array, mask: Array, bits: int) -> tuple[Array, Array]:
    """Quantize blocks of values to one or two bits, and return the codes and each block's magnitudes.

    A code's lowest bit is its sign. The magnitudes are `[blocks, bits]`, in bfloat16.

    Only in a block that contains zeros does a code decode to zero: as its small magnitude (two bits), or in place of
    one of the signs (one bit).

    >>> blocks, mask = jnp.array([[1.0, -3.0, -8.0], [0.0, 4.0, -6.0]]), jnp.ones((2, 3), bool)
    >>> codes, magnitudes = to_codes(blocks, mask, bits=2)
    >>> codes.tolist(), magnitudes.tolist()
    ([[0, 1, 3], [0, 2, 3]], [[2.0, 8.0], [0.0, 5.0]])
    """
    sizes = jnp.abs(blocks)
    codes = (mask & (blocks < 0)).astype(jnp.uint8)
    magnitudes = _masked_mean(sizes, mask)
    threshold = THRESHOLD * magnitudes
    has_zeros = jnp.any(mask & (sizes == 0), axis=1, keepdims=True)
    if bits == 1:
        sparse_codes, sparse_magnitudes = _quantize_sparse(blocks, mask)
        return jnp.where(has_zeros, sparse_codes, codes), jnp.where(
            has_zeros, sparse_magnitudes, _clip_to_bfloat16(magnitudes)
        )
    threshold = jnp.where(has_zeros, ZERO_THRESHOLD * _masked_mean(sizes, mask & (sizes > 0)), threshold)
    is_nonzero, is_large = mask & ~has_zeros, mask & (sizes > threshold)
    codes = codes | (is_large.astype(jnp.uint8) << 1)
    magnitudes = jnp.concatenate([_masked_mean(sizes, is_nonzero & ~is_large), _masked_mean(sizes, is_large)], 1)
    return codes, _clip_to_bfloat16(magnitudes)


def _quantize_sparse(blocks: Array, mask: Array) -> tuple[Array, Array]:
    """Quantize blocks with zeros to one bit: 0 stands for zero, and 1 for a value of the predominant sign.

    The stored magnitude has its sign bit set to mark such a block. Its lowest bit holds the predominant sign.
    """
    is_negative = _masked_mean(blocks, mask) < 0
    values = jnp.where(is_negative, -blocks, blocks)
    is_sent = mask & (values > ZERO_THRESHOLD * _masked_mean(values, mask & (values > 0)))
    bits = lax.bitcast_convert_type(_clip_to_bfloat16(_masked_mean(values, is_sent)), jnp.uint16)
    bits = (bits >> 1 << 1) | is_negative.astype(jnp.uint16) | jnp.uint16(1 << 15)
    return is_sent.astype(jnp.uint8), lax.bitcast_convert_type(bits, jnp.bfloat16)


def _clip_to_bfloat16(magnitudes: Array) -> Array:
    largest = jnp.asarray(jnp.finfo(jnp.bfloat16).max, magnitudes.dtype)
    return jnp.minimum(magnitudes, largest).astype(jnp.bfloat16)


def _masked_mean(sizes: Array, mask: Array) -> Array:
    counts = jnp.maximum(mask.astype(sizes.dtype).sum(1, keepdims=True), 1)
    return jnp.where(mask, sizes / counts, 0).sum(1, keepdims=True)  # the sum of the sizes themselves could overflow


def from_codes(codes: Array, magnitudes: Array) -> Array:
    """Dequantize codes of one or two bits, to the dtype of the magnitudes."""
    sizes = jnp.where(codes >= 2, magnitudes[:, -1:], magnitudes[:, :1])
    values = jnp.where(codes & 1 == 1, -sizes, sizes)
    if magnitudes.shape[1] == 2:
        return values
    is_negative = lax.bitcast_convert_type(magnitudes.astype(jnp.bfloat16), jnp.uint16) & 1 == 1
    sparse_values = jnp.where(codes == 1, jnp.where(is_negative, magnitudes, -magnitudes), 0)
    return jnp.where(jnp.signbit(magnitudes), sparse_values, values)


def packed(codes: Array, magnitudes: Array, bits: int) -> Array:
    """Pack codes of one or two bits into bytes, followed by the bytes of the magnitudes.

    Later parts of the vector go into the upper bits.
    """
    per_byte = 8 // bits
    parts = jnp.pad(codes, (0, -codes.size % per_byte)).reshape(per_byte, -1)
    code_bytes = parts[0]
    for i in range(1, per_byte):
        code_bytes = code_bytes | (parts[i] << i * bits)
    return jnp.concatenate([code_bytes, lax.bitcast_convert_type(magnitudes, jnp.uint8).reshape(-1)])


def unpacked(message: Array, size: int, bits: int) -> tuple[Array, Array]:
    """Unpack `size` codes of one or two bits, and their magnitudes, from the bytes of a message."""
    per_byte = 8 // bits
    num_bytes = -(-size // per_byte)
    parts = [(message[:num_bytes] >> i * bits) & (2**bits - 1) for i in range(per_byte)]
    magnitudes = lax.bitcast_convert_type(message[num_bytes:].reshape(-1, bits, 2), jnp.bfloat16)
    return jnp.concatenate(parts)[:size], magnitudes
