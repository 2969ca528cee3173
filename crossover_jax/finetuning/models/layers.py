"""One layer of a language model, with the names and layouts of its tensors in transformers."""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.typing import DTypeLike

from crossover_jax.finetuning.models import quantization, rope, sharding
from crossover_jax.finetuning.models.architecture import ACTIVATIONS, Architecture
from crossover_jax.finetuning.models.attention import Visible, attend
from crossover_jax.finetuning.models.fused import SPLASH_BLOCK
from crossover_jax.finetuning.models.lora import Lora
from crossover_jax.trainer.models.decoder import split_by_examples

PRODUCT = "product"  # checkpoint name of the matmul outputs, which are saved for the backward pass without `remat`
# With `remat`, the MLP runs on chunks of at most this many tokens per device.
MLP_TOKENS = 8192  # large, because each chunk may need collectives and must accumulate weight gradients
FROZEN_MLP_TOKENS = 1024  # frozen weights on one device have neither cost


class Cache(NamedTuple):
    """The keys and values of earlier tokens, `[layers, rows, heads, capacity, head_dim]`."""

    keys: jax.Array
    values: jax.Array


class Context(NamedTuple):
    """What a layer needs beside its input."""

    rotation: tuple[jax.Array, jax.Array]
    visible: Visible
    dropout_key: jax.Array | None
    cache: Cache | None
    kernel: str = "blockwise"
    remat: bool = False
    splash_block: int = SPLASH_BLOCK


class Linear(nnx.Module):
    """A linear layer x Wᵀ + b, to which a LoRA adapter adds (alpha / rank) x Aᵀ Bᵀ (arXiv:2106.09685, equation 3).

    With `quantize`, W is held as `codes` and `scales`, which only a pretrained model can give.
    """

    def __init__(
        self,
        name: str,
        inputs: int,
        outputs: int,
        *,
        bias: bool,
        std: float,
        lora: Lora | None,
        quantize: str | None,
        rngs: nnx.Rngs,
    ):
        self.name = name
        self.inputs = inputs
        self.quantize = quantize
        self.is_frozen = lora is not None
        key = rngs.params()  # drawn in any case, so that a seed gives the same adapters on a quantized base
        if quantize is None:
            self.weight = nnx.Param(std * jax.random.normal(key, (outputs, inputs), jnp.float32))
        else:
            shapes = quantization.shapes(quantize, outputs, inputs)
            self.codes = nnx.Param(jnp.zeros_like(shapes["codes"]))
            self.scales = nnx.Param(jnp.zeros_like(shapes["scales"]))
        self.bias = nnx.Param(jnp.zeros(outputs, jnp.float32)) if bias else None
        self.lora_scale: float | None = None
        if lora is not None and name in lora.targets:
            self.lora_scale = lora.scale
            bound = 1 / math.sqrt(inputs)  # as in peft
            self.lora_A = nnx.LoRAParam(jax.random.uniform(rngs.params(), (lora.rank, inputs), "f4", -bound, bound))
            self.lora_B = nnx.LoRAParam(jnp.zeros((outputs, lora.rank), jnp.float32))

    def __call__(self, x: jax.Array) -> jax.Array:
        # Flatten to 2-D. If the gradient contracts two axes, XLA:CPU makes a transposed copy, which takes a fifth of a
        # step.
        tokens = x.reshape(-1, x.shape[-1])
        if self.lora_scale is None:
            y = tokens @ self._matrix(x.dtype).T
        else:
            # Without barriers, XLA:GPU copies W to concatenate it with A, and again with B in the backward pass.
            y = lax.optimization_barrier(lax.optimization_barrier(tokens) @ self._matrix(x.dtype).T)
        if self.bias is not None:
            y += self.bias[...].astype(x.dtype)[None]
        if self.lora_scale is not None:
            narrow = checkpoint_name(tokens @ self.lora_A[...].astype(x.dtype).T, PRODUCT)
            # Scaled after the transpose, B gets its gradient as a wide matrix, which is faster on CPUs.
            y += narrow @ (self.lora_scale * self.lora_B[...].T).astype(x.dtype)
        return checkpoint_name(y, PRODUCT).reshape(*x.shape[:-1], -1)

    def _matrix(self, dtype: DTypeLike) -> jax.Array:
        """Return the weight matrix in `dtype`; a frozen one is all-gathered and, if need be, dequantized."""
        if self.quantize is None:
            matrix = self.weight[...].astype(dtype)
            # Leave a trained matrix to the compiler: gathering it here would also replicate its gradient.
            return sharding.gather_matrix(matrix, self.name) if self.is_frozen else matrix
        codes = sharding.gather_matrix(self.codes[...], self.name)
        scales = sharding.gather_matrix(self.scales[...], self.name)
        return quantization.dequantize(self.quantize, codes, scales, self.inputs, dtype)


class Attention(nnx.Module):
    def __init__(self, architecture: Architecture, linear: Callable[..., Linear]):
        self.architecture = architecture
        width = architecture.hidden_size
        query_width = architecture.num_attention_heads * architecture.head_dim
        key_width = architecture.num_key_value_heads * architecture.head_dim
        self.q_proj = linear("q_proj", width, query_width, bias=architecture.qkv_bias)
        self.k_proj = linear("k_proj", width, key_width, bias=architecture.qkv_bias)
        self.v_proj = linear("v_proj", width, key_width, bias=architecture.qkv_bias)
        self.o_proj = linear("o_proj", query_width, width, bias=architecture.output_bias)
        if architecture.qk_norm:
            self.q_norm = norm_weight(architecture, architecture.head_dim)
            self.k_norm = norm_weight(architecture, architecture.head_dim)

    def __call__(self, x: jax.Array, context: Context) -> tuple[jax.Array, Cache | None]:
        architecture = self.architecture
        rows, length, _ = x.shape

        def by_heads(y: jax.Array) -> jax.Array:
            return y.reshape(rows, length, -1, architecture.head_dim).swapaxes(1, 2)

        queries = by_heads(self.q_proj(x))
        keys = by_heads(self.k_proj(x))
        values = by_heads(self.v_proj(x))
        if architecture.qk_norm:
            queries = apply_norm(architecture, queries, self.q_norm)
            keys = apply_norm(architecture, keys, self.k_norm)
        queries = rope.rotate(queries, *context.rotation)
        keys = rope.rotate(keys, *context.rotation)
        cache = context.cache
        if cache is not None and context.visible.start is not None:
            keys = lax.dynamic_update_slice_in_dim(cache.keys, keys, context.visible.start, axis=2)
            values = lax.dynamic_update_slice_in_dim(cache.values, values, context.visible.start, axis=2)
            cache = Cache(keys, values)
        y = attend(
            queries,
            keys,
            values,
            context.visible,
            architecture.attention_dropout,
            context.dropout_key,
            scale=architecture.attention_scale,
            kernel=context.kernel,
            splash_block=context.splash_block,
        )
        return self.o_proj(y.swapaxes(1, 2).reshape(rows, length, -1)), cache


class MLP(nnx.Module):
    def __init__(self, architecture: Architecture, linear: Callable[..., Linear]):
        self.activation = architecture.hidden_act
        width = architecture.hidden_size
        inner = architecture.intermediate_size
        self.gate_proj = linear("gate_proj", width, inner, bias=architecture.mlp_bias)
        self.up_proj = linear("up_proj", width, inner, bias=architecture.mlp_bias)
        self.down_proj = linear("down_proj", inner, width, bias=architecture.mlp_bias)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.down_proj(ACTIVATIONS[self.activation](self.gate_proj(x)) * self.up_proj(x))


class Layer(nnx.Module):
    """A transformer layer of attention and MLP. `linear(name, inputs, outputs, bias=)` makes its projections."""

    def __init__(self, architecture: Architecture, linear: Callable[..., Linear]):
        self.architecture = architecture
        width = architecture.hidden_size
        self.input_layernorm = norm_weight(architecture, width)
        self.self_attn = Attention(architecture, linear)
        self.post_attention_layernorm = norm_weight(architecture, width)
        self.mlp = MLP(architecture, linear)
        if architecture.output_norms:
            self.pre_feedforward_layernorm = norm_weight(architecture, width)
            self.post_feedforward_layernorm = norm_weight(architecture, width)

    def __call__(self, x: jax.Array, context: Context) -> tuple[jax.Array, Cache | None]:
        x = split_by_examples(x)
        attended, cache = self.self_attn(apply_norm(self.architecture, x, self.input_layernorm), context)
        if self.architecture.output_norms:
            attended = apply_norm(self.architecture, attended, self.post_attention_layernorm)
        x += attended
        if not context.remat:
            return x + self._feed_forward(x), cache
        is_only_read = self.mlp.up_proj.is_frozen and not sharding.inner_axes()
        return x + _in_chunks(self._feed_forward, x, FROZEN_MLP_TOKENS if is_only_read else MLP_TOKENS), cache

    def _feed_forward(self, x: jax.Array) -> jax.Array:
        """Apply the MLP with its input norm and, if the architecture has one, its output norm."""
        norm = partial(apply_norm, self.architecture)
        if self.architecture.output_norms:
            return norm(self.mlp(norm(x, self.pre_feedforward_layernorm)), self.post_feedforward_layernorm)
        return self.mlp(norm(x, self.post_attention_layernorm))


def _in_chunks(function: Callable[[jax.Array], jax.Array], x: jax.Array, max_tokens: int) -> jax.Array:
    """Apply a per-token function to chunks of tokens, each of which is recomputed in the backward pass.

    This costs no extra FLOPs if the function comes last in a layer that is rematerialized anyway.
    """
    chunks = sharding.split_into_chunks(x, max_tokens)
    if len(chunks) == 1:
        return function(x)
    rows, length, _ = x.shape
    return sharding.join_chunks(lax.map(jax.checkpoint(function, prevent_cse=False), chunks), rows, length)


def norm_weight(architecture: Architecture, size: int) -> nnx.Param:
    """Create the weight of an RMSNorm, initialized to a scale of one."""
    return nnx.Param(jnp.full(size, 1 - architecture.norm_offset, jnp.float32))


def apply_norm(architecture: Architecture, x: jax.Array, weight: nnx.Param) -> jax.Array:
    """Apply RMSNorm with the architecture's epsilon and weight offset."""
    return rms_norm(x, weight[...].astype(jnp.float32) + architecture.norm_offset, architecture.rms_norm_eps)


def rms_norm(x: jax.Array, scale: jax.Array, epsilon: float) -> jax.Array:
    wide = x.astype(jnp.float32)
    normal = wide * lax.rsqrt(jnp.square(wide).mean(-1, keepdims=True) + epsilon)
    return (normal * lax.broadcast_to_rank(scale.astype(jnp.float32), x.ndim)).astype(x.dtype)
