"""Fused attention kernels on one device: cuDNN's for GPUs, and splash attention for TPUs."""

import math
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
from jax.custom_batching import sequential_vmap

from crossover_jax._jaxpr.cudnn import assuming_cudnn
from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax.finetuning.models.blockwise import RESIDUAL

LANES = 128  # sequences and blocks of the splash kernel are multiples of this
SPLASH_BLOCK = 512  # tokens in a block, by default


def cudnn(
    queries: jax.Array, keys: jax.Array, values: jax.Array, segments: jax.Array, *, scale: float, window: int | None
) -> jax.Array:
    """Compute causal attention with cuDNN's fused kernel.

    JAX can pass document boundaries to cuDNN only as a dense `[length, length]` mask for each sequence.
    """

    def kernel(queries: jax.Array, keys: jax.Array, values: jax.Array, segments: jax.Array) -> jax.Array:
        mask = segments[:, :, None] == segments[:, None, :]
        if window is not None:  # older versions of cuDNN refuse a window beside a mask
            mask = jnp.triu(mask, 1 - window)
        with assuming_cudnn():
            return jax.nn.dot_product_attention(
                queries, keys, values, mask=mask[:, None], scale=scale, is_causal=True, implementation="cudnn"
            )

    length = segments.shape[1]
    arrays = (queries.swapaxes(1, 2), keys.swapaxes(1, 2), values.swapaxes(1, 2), segments)
    outputs = _with_sequential_vmap(kernel)(*(_pad_to_multiple(x, axis=1, multiple=64) for x in arrays))
    return outputs[:, :length].swapaxes(1, 2)


def _with_sequential_vmap(kernel: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Wrap an attention kernel so that `vmap` runs it and its gradient in a loop.

    JAX's `vmap` rule for cuDNN fails on a mask that heads share.
    """

    def with_pullback(queries: jax.Array, keys: jax.Array, values: jax.Array, segments: jax.Array) -> tuple:
        return jax.vjp(partial(kernel, segments=segments), queries, keys, values)

    def forward(*arrays: jax.Array) -> tuple:
        # Trace once and loop over the jaxpr, because each new trace gives the pullback a different pytree structure.
        program, shapes = jax.make_jaxpr(with_pullback, return_shape=True)(*arrays)
        return jax.tree.structure(shapes).unflatten(sequential_vmap(as_function(program))(*arrays))

    def backward(pullback: Callable[[jax.Array], tuple], output_grads: jax.Array) -> tuple:
        return (*pullback(output_grads), None)

    looped = jax.custom_vjp(sequential_vmap(kernel))
    looped.defvjp(forward, sequential_vmap(backward))
    return looped


def splash(
    queries: jax.Array,
    keys: jax.Array,
    values: jax.Array,
    segments: jax.Array,
    *,
    scale: float,
    window: int | None,
    block: int = SPLASH_BLOCK,
    interpret: bool = False,
) -> jax.Array:
    """Compute causal attention with Pallas's splash kernel.

    It takes `block` tokens at a time, a power of two, or the largest smaller one that divides the padded length. With
    `interpret` it runs on any device, slowly.
    """
    from jax.experimental.pallas.ops.tpu import splash_attention  # slow to import

    _, heads, length, _ = queries.shape
    queries = (scale * queries.astype(jnp.float32)).astype(queries.dtype)
    arrays = [_pad_to_multiple(x, axis=2, multiple=LANES) for x in (queries, keys, values)]
    segments = _pad_to_multiple(segments, axis=1, multiple=LANES)
    padded_length = segments.shape[1]
    shape = (padded_length, padded_length)
    if window is None:
        mask = splash_attention.CausalMask(shape)
    else:
        mask = splash_attention.LocalMask(shape, window_size=(window - 1, 0), offset=0)
    size = math.gcd(block, padded_length)
    kernel = splash_attention.make_splash_mha_single_device(
        splash_attention.MultiHeadMask([mask] * heads),
        block_sizes=splash_attention.BlockSizes(
            block_q=size, block_kv=size, block_q_dkv=size, block_kv_dkv=size, block_q_dq=size, block_kv_dq=size
        ),
        residual_checkpoint_name=RESIDUAL,
        interpret=interpret,
    )
    outputs = jax.vmap(kernel)(*arrays, splash_attention.SegmentIds(segments, segments))
    return jnp.asarray(outputs)[:, :, :length]


def _pad_to_multiple(x: jax.Array, *, axis: int, multiple: int) -> jax.Array:
    """Pad an axis with zeros to a multiple. The padding comes last, so no query sees it."""
    widths = [(0, 0)] * x.ndim
    widths[axis] = (0, -x.shape[axis] % multiple)
    return jnp.pad(x, widths)
