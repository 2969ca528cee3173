"""Llama in plain JAX, as a user would write it, and the files from which the trainer builds the same model.

Weights are float32, with one leaf for each matrix of each layer. A GPU computes in bfloat16, with cuDNN's attention.
"""

import json
import pathlib
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

EPSILON, ROPE_BASE, INIT_SCALE = 1e-6, 1e4, 0.02
Params = dict[str, jax.Array]


class Llama(NamedTuple):
    layers: int
    width: int
    hidden: int
    heads: int
    key_heads: int
    tokens: int  # in the vocabulary
    is_tied: bool = False

    def list_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shapes of the weights, by their names in transformers."""
        width, key_width = self.width, self.width // self.heads * self.key_heads
        layer: dict[str, tuple[int, ...]] = {"input_layernorm": (width,), "post_attention_layernorm": (width,)}
        layer |= {f"self_attn.{x}_proj": (key_width if x in "kv" else width, width) for x in "qkvo"}
        layer |= {f"mlp.{x}_proj": (self.hidden, width) for x in ("gate", "up")}
        layer |= {"mlp.down_proj": (width, self.hidden)}
        shapes = {f"model.layers.{i}.{name}": shape for i in range(self.layers) for name, shape in layer.items()}
        shapes |= {"model.embed_tokens": (self.tokens, width), "model.norm": (width,)}
        return shapes if self.is_tied else shapes | {"lm_head": (self.tokens, width)}

    def init(self, key: jax.Array) -> Params:
        return {
            name: INIT_SCALE * jax.random.normal(jax.random.fold_in(key, i), shape) if shape[1:] else jnp.ones(shape)
            for i, (name, shape) in enumerate(self.list_shapes().items())
        }

    def loss(self, params: Params, tokens: jax.Array) -> jax.Array:
        """Return the mean cross-entropy of predicting each next token of `[sequences, length + 1]`."""
        dtype, attention = (jnp.bfloat16, "cudnn") if jax.default_backend() == "gpu" else (jnp.float32, "xla")

        def dense(x: jax.Array, name: str) -> jax.Array:
            return x @ params[name].astype(dtype).T

        def norm(x: jax.Array, name: str) -> jax.Array:
            y = x.astype(jnp.float32)
            return (y * jax.lax.rsqrt((y * y).mean(-1, keepdims=True) + EPSILON) * params[name][None, None]).astype(
                dtype
            )

        tokens = tokens.astype(jnp.int32)
        x = params["model.embed_tokens"][tokens[:, :-1]].astype(dtype)
        by_heads = (*x.shape[:2], -1, self.width // self.heads)
        for layer in (f"model.layers.{i}" for i in range(self.layers)):
            y = norm(x, f"{layer}.input_layernorm")
            q, k, v = (dense(y, f"{layer}.self_attn.{name}_proj").reshape(by_heads) for name in "qkv")
            y = jax.nn.dot_product_attention(_rotate(q), _rotate(k), v, is_causal=True, implementation=attention)
            x += dense(y.reshape(x.shape), f"{layer}.self_attn.o_proj")
            y = norm(x, f"{layer}.post_attention_layernorm")
            y = jax.nn.silu(dense(y, f"{layer}.mlp.gate_proj")) * dense(y, f"{layer}.mlp.up_proj")
            x += dense(y, f"{layer}.mlp.down_proj")
        logits = dense(norm(x, "model.norm"), "model.embed_tokens" if self.is_tied else "lm_head")
        return optax.softmax_cross_entropy_with_integer_labels(logits.astype(jnp.float32), tokens[:, 1:]).mean()

    def list_fields(self) -> dict[str, Any]:
        """Return the fields of this model's config.json."""
        names = ("num_hidden_layers", "hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads")
        fields = dict(zip((*names, "vocab_size", "tie_word_embeddings"), self, strict=True))
        fields |= {"rms_norm_eps": EPSILON, "rope_theta": ROPE_BASE, "initializer_range": INIT_SCALE}
        return fields | {"model_type": "llama", "max_position_embeddings": 8192, "eos_token_id": 256}


MODELS = {
    "tiny": Llama(1, 64, 128, 2, 1, 320),
    "17M": Llama(6, 384, 1024, 6, 6, 8192),
    "160M": Llama(12, 768, 2048, 12, 12, 50304),
    "1B": Llama(16, 2048, 8192, 32, 8, 128256, is_tied=True),  # the sizes of Llama 3.2
    "8B": Llama(32, 4096, 14336, 32, 8, 128256),
}


def _rotate(x: jax.Array) -> jax.Array:
    """Apply rotary position embeddings to `[sequences, length, heads, head]`."""
    frequencies = ROPE_BASE ** -jnp.linspace(0, 1, x.shape[-1] // 2, endpoint=False)
    angles = jnp.outer(jnp.arange(x.shape[1]), frequencies)[None, :, None]
    (first, second), cos, sin = jnp.split(x, 2, -1), jnp.cos(angles), jnp.sin(angles)
    return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], -1).astype(x.dtype)


def write_config(folder: pathlib.Path, model: Llama) -> pathlib.Path:
    """Write a config.json and a tokenizer of bytes. As `--model`, the returned file trains from scratch."""
    from crossover_jax.finetuning.huggingface import tokenizer  # a plain loop needs no trainer

    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.of_bytes().save(folder)
    (folder / "config.json").write_text(json.dumps(model.list_fields()))
    return folder / "config.json"


def write_pretrained(folder: pathlib.Path, model: Llama) -> dict[str, np.ndarray]:
    """Write a model's folder with random weights, and return these. It does not start JAX, which would take the GPU."""
    from safetensors.numpy import save_file

    write_config(folder, model)
    rng = np.random.default_rng(0)
    params = {
        name: (rng.normal(0, shape[1] ** -0.5, shape) if shape[1:] else np.ones(shape)).astype(np.float32)
        for name, shape in model.list_shapes().items()
    }
    save_file({f"{name}.weight": leaf for name, leaf in params.items()}, folder / "model.safetensors")
    return params
