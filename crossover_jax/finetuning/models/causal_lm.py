"""Implements all model families as one causal language model, with the tensor names and layouts of transformers.

Layers are scanned, so that compile time does not grow with depth: each of their parameters is one array with a leading
axis of layers, such as 'layers/self_attn/q_proj/weight' `[layers, outputs, inputs]`.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax import lax
from jax.typing import DTypeLike

from crossover_jax._jaxpr.batch_coupling import BY_ROW
from crossover_jax.finetuning.models import rope
from crossover_jax.finetuning.models.architecture import Architecture
from crossover_jax.finetuning.models.attention import Visible
from crossover_jax.finetuning.models.blockwise import RESIDUAL
from crossover_jax.finetuning.models.cross_entropy import apply_soft_cap, cross_entropy
from crossover_jax.finetuning.models.embedding import look_up
from crossover_jax.finetuning.models.fused import SPLASH_BLOCK
from crossover_jax.finetuning.models.layer_scan import scan_layers
from crossover_jax.finetuning.models.layers import PRODUCT, Cache, Context, Layer, Linear, apply_norm, norm_weight
from crossover_jax.finetuning.models.layers import rms_norm as rms_norm
from crossover_jax.finetuning.models.lora import Lora
from crossover_jax.finetuning.models.sharding import specs as specs

PyTree = Any


class CausalLM(nnx.Module):
    """A decoder-only language model with scanned layers and optional LoRA adapters.

    Computes in `dtype`, whatever the type of its weights; norms, rotations, softmax and logits are float32.

    For the gradient, each layer stores its input and the results of its matrix products; with `remat` only its input.
    """

    def __init__(
        self,
        architecture: Architecture,
        *,
        lora: Lora | None,
        dtype: DTypeLike,
        remat: bool,
        rngs: nnx.Rngs,
        quantize: str | None = None,
        kernel: str = "blockwise",
        splash_block: int = SPLASH_BLOCK,
    ):
        self.architecture = architecture
        self.dtype = jnp.dtype(dtype)
        self.remat = remat
        self.kernel = kernel
        self.splash_block = splash_block
        shape = (architecture.vocab_size, architecture.hidden_size)
        embedding = architecture.initializer_range * jax.random.normal(rngs.params(), shape, jnp.float32)
        if architecture.pad_token_id is not None:
            embedding = embedding.at[architecture.pad_token_id].set(0)
        self.embed_tokens = nnx.Param(embedding)
        keys = jax.random.split(rngs.params(), architecture.num_hidden_layers)
        linear = partial(Linear, std=architecture.initializer_range, lora=lora, quantize=quantize)
        self.layers = jax.vmap(lambda key: Layer(architecture, partial(linear, rngs=nnx.Rngs(key))))(keys)
        self.norm = norm_weight(architecture, architecture.hidden_size)
        if not architecture.tie_word_embeddings:
            self.lm_head = nnx.Param(architecture.initializer_range * jax.random.normal(rngs.params(), shape, "f4"))

    @property
    def head(self) -> jax.Array:
        """The output projection `[vocabulary, width]`, which is the embedding if the two are tied."""
        return self.embed_tokens[...] if self.architecture.tie_word_embeddings else self.lm_head[...]

    @jax.named_scope(BY_ROW)
    def __call__(
        self, tokens: jax.Array, positions: jax.Array, segments: jax.Array, *, dropout_key: jax.Array | None = None
    ) -> jax.Array:
        """Compute the last hidden states `[rows, sequence, width]`. A token sees the earlier ones of its segment."""
        hidden, _ = self._hidden(tokens, positions, Visible(segments, None, None), dropout_key, None)
        return hidden

    def extend(self, tokens: jax.Array, start: jax.Array, cache: Cache) -> tuple[jax.Array, Cache]:
        """Append `tokens` to the KV cache at position `start`; return their hidden states and the new cache."""
        positions = start + lax.broadcasted_iota(jnp.int32, tokens.shape, 1)
        return self._hidden(tokens, positions, Visible(None, None, start), None, cache)

    def logits(self, hidden: jax.Array) -> jax.Array:
        """Project hidden states to float32 logits `[..., vocabulary]`."""
        logits = jnp.einsum("...w,vw->...v", hidden, self.head.astype(self.dtype), preferred_element_type=jnp.float32)
        return apply_soft_cap(logits, self.architecture.final_logit_softcapping)

    @jax.named_scope(BY_ROW)
    def cross_entropy(self, hidden: jax.Array, labels: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return each token's loss, and 1 where its label is the likeliest, without holding all logits."""
        return cross_entropy(hidden, self.head, labels, self.architecture.final_logit_softcapping)

    def without_adapters(self) -> "CausalLM":
        """Return the frozen base of LoRA, such as the reference of a loss. It shares this model's arrays."""
        base = nnx.clone(self)
        adapted = [node for _, node in nnx.iter_graph(base) if isinstance(node, Linear) and node.lora_scale is not None]
        if not adapted:
            raise ValueError("`without_adapters` needs a model with adapters, got one without: add --lora=16.")
        for linear in adapted:
            linear.lora_scale = None
        return base

    def empty_cache(self, rows: int, capacity: int) -> Cache:
        config = self.architecture
        shape = (config.num_hidden_layers, rows, config.num_key_value_heads, capacity, config.head_dim)
        return Cache(jnp.zeros(shape, self.dtype), jnp.zeros(shape, self.dtype))

    def _hidden(
        self, tokens: jax.Array, positions: jax.Array, visible: Visible, key: jax.Array | None, cache: Cache | None
    ) -> tuple[jax.Array, Any]:
        """Run the embedding, all layers and the final norm; return the hidden states and the KV cache."""
        architecture = self.architecture
        windows = architecture.windows
        rotations = {
            window: rope.rotation(architecture.rope_for(window), positions) for window in dict.fromkeys(windows)
        }

        def run_layer(
            state: tuple, layer: Layer, number: jax.Array, window: int | None
        ) -> tuple[jax.Array, Cache | None]:
            x, cache = state
            dropout_key = None
            if key is not None and architecture.attention_dropout:
                dropout_key = jax.random.fold_in(key, number)
            layer_cache = jax.tree.map(lambda part: part[number], cache)
            in_window = visible._replace(window=window)
            context = Context(
                rotations[window], in_window, dropout_key, layer_cache, self.kernel, self.remat, self.splash_block
            )
            x, layer_cache = layer(x, context)
            return x, jax.tree.map(partial(lax.dynamic_update_index_in_dim, index=number, axis=0), cache, layer_cache)

        # Without a policy, the scan would also store each weight converted to `dtype`.
        policy = None if self.remat else jax.checkpoint_policies.save_only_these_names(PRODUCT, RESIDUAL)
        x, cache = scan_layers(run_layer, (self._embed(tokens), cache), self.layers, windows, policy)
        return apply_norm(architecture, x, self.norm), cache

    def _embed(self, tokens: jax.Array) -> jax.Array:
        """Look up the tokens' scaled embeddings. That of the padding token gets no gradient."""
        x = self.architecture.embedding_scale * look_up(self.embed_tokens[...], tokens, self.dtype)
        if self.architecture.pad_token_id is None:
            return x
        return jnp.where((tokens == self.architecture.pad_token_id)[..., None], lax.stop_gradient(x), x)


def split(model: CausalLM) -> tuple[nnx.GraphDef, PyTree, PyTree]:
    """Split a model into its graphdef, its base weights and its adapters, the last two as nested dicts."""
    graphdef, adapters, weights = nnx.split(model, nnx.LoRAParam, nnx.Param)
    return graphdef, nnx.to_pure_dict(weights), nnx.to_pure_dict(adapters)


def merge(graphdef: nnx.GraphDef, weights: PyTree, adapters: PyTree) -> CausalLM:
    """Rebuild a model from its graphdef, base weights and adapters."""
    return nnx.merge(graphdef, weights, adapters, copy=True)
