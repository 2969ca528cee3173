"""Quantizes frozen matrices to 8 or 4 bits on the host, and dequantizes them on the device before each matmul.

"int8" has a scale for each row. "nf4" has one for each 64 values of a row, and two codes in a byte, the first in its
high half. Reference: Dettmers et al., QLoRA, arXiv:2305.14314, section 3 and appendix E.

If a row's length is a multiple of 64, "nf4" equals the format of bitsandbytes without double quantization. In a run on
SmolLM2-135M, "nf4" raised the loss, and "int8" hardly did.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

FORMATS = ("int8", "nf4")
NF4_BLOCK = 64
# Quantiles of the normal distribution, scaled to [-1, 1].
NF4_LEVELS = np.array(
    [
        -1.0,
        -0.6961928009986877,
        -0.5250730514526367,
        -0.39491748809814453,
        -0.28444138169288635,
        -0.18477343022823334,
        -0.09105003625154495,
        0.0,
        0.07958029955625534,
        0.16093020141124725,
        0.24611230194568634,
        0.33791524171829224,
        0.44070982933044434,
        0.5626170039176941,
        0.7229568362236023,
        1.0,
    ],
    np.float32,
)


def shapes(kind: str, rows: int, columns: int) -> dict[str, jax.ShapeDtypeStruct]:
    """Return the shapes and dtypes of a quantized matrix's codes and scales."""
    if kind == "int8":
        codes = jax.ShapeDtypeStruct((rows, columns), np.int8)
        blocks = 1
    else:
        blocks = math.ceil(columns / NF4_BLOCK)
        codes = jax.ShapeDtypeStruct((rows, blocks * NF4_BLOCK // 2), np.uint8)
    return {"codes": codes, "scales": jax.ShapeDtypeStruct((rows, blocks), np.float32)}


def scale_dtype(kind: str, matrix_dtype: np.dtype) -> np.dtype:
    """Return the narrowest dtype that holds the quantization scales exactly.

    An nf4 scale is the magnitude of one of the matrix's values, so a 16-bit matrix needs only 16-bit scales.
    """
    return matrix_dtype if kind == "nf4" and matrix_dtype.itemsize == 2 else np.dtype(np.float32)


def compute_scales(kind: str, matrix: np.ndarray) -> np.ndarray:
    """Compute the quantization scale of each block of a matrix from its largest magnitude."""
    largest = np.abs(_in_blocks(kind, matrix)).max(-1)
    return largest / np.float32(127) if kind == "int8" else largest


def compute_codes(kind: str, matrix: np.ndarray) -> np.ndarray:
    """Quantize each value of a matrix to the code of its nearest level."""
    scales = compute_scales(kind, matrix)[..., None]
    scaled = (_in_blocks(kind, matrix) / np.where(scales == 0, 1, scales)).reshape(len(matrix), -1)
    if kind == "int8":
        return np.rint(scaled).astype(np.int8)
    codes = np.zeros(scaled.shape, np.uint8)
    for boundary in (NF4_LEVELS[:-1] + NF4_LEVELS[1:]) / 2:  # vectorized, unlike `np.searchsorted`
        codes += (scaled > boundary).view(np.uint8)
    return codes[:, 0::2] << 4 | codes[:, 1::2]


def fake_quantize(kind: str, matrix: np.ndarray) -> np.ndarray:
    """Quantize and dequantize a matrix on the host, which gives the float32 values that the model will use."""
    codes = compute_codes(kind, matrix)
    scales = compute_scales(kind, matrix)
    if kind == "int8":
        return codes * scales
    levels = NF4_LEVELS[np.stack([codes >> 4, codes & 15], -1)].reshape(*scales.shape, NF4_BLOCK)
    return (levels * scales[..., None]).reshape(len(matrix), -1)[:, : matrix.shape[1]]


def dequantize(kind: str, codes: jax.Array, scales: jax.Array, columns: int, dtype: DTypeLike) -> jax.Array:
    if kind == "int8":
        return (codes * scales).astype(dtype)
    nibbles = codes[..., None] >> np.array([[[4, 0]]], np.uint8)
    nibbles = nibbles.reshape(*scales.shape, NF4_BLOCK)
    # Decode each 4-bit code by a binary tree of selections, one level per bit. Unlike a table lookup, this is
    # vectorized and can be sharded on every platform. The first level multiplies instead of using `where`, whose
    # constants JAX would broadcast to full size before the scan over layers, and keep in memory.
    is_odd = (nibbles & 1).astype(jnp.float32)
    levels = [is_odd * odd + (1 - is_odd) * even for even, odd in NF4_LEVELS.reshape(-1, 2)]
    for bit in (2, 4, 8):
        is_set = nibbles & bit != 0
        levels = [jnp.where(is_set, odd, even) for even, odd in zip(levels[0::2], levels[1::2], strict=True)]
    return (levels[0] * scales[..., None]).astype(dtype).reshape(len(codes), -1)[:, :columns]


def _in_blocks(kind: str, matrix: np.ndarray) -> np.ndarray:
    """Reshape a matrix to float32 `[rows, blocks, values that share a scale]`, padded with zeros."""
    matrix = matrix.astype(np.float32, copy=False)
    if kind == "int8":
        return matrix[:, None, :]
    if padding := -matrix.shape[1] % NF4_BLOCK:
        matrix = np.pad(matrix, ((0, 0), (0, padding)))
    return matrix.reshape(len(matrix), -1, NF4_BLOCK)
