"""Reads the config.json of a language model. Each field is implemented, known to be harmless, or refused.

Absent fields have the defaults of transformers.
"""

import dataclasses
from collections.abc import Mapping
from functools import partial
from typing import Any

import jax

from crossover_jax.finetuning.models.families import FAMILIES, Family
from crossover_jax.finetuning.models.fields import Fields
from crossover_jax.finetuning.models.rope import Rope
from crossover_jax.trainer.limits import MAX_LAYERS

CLASSES = {model_type: family.model_class for model_type, family in FAMILIES.items()}
ACTIVATIONS = {
    "silu": jax.nn.silu,
    "swish": jax.nn.silu,
    "gelu": partial(jax.nn.gelu, approximate=False),
    "gelu_new": partial(jax.nn.gelu, approximate=True),
    "gelu_pytorch_tanh": partial(jax.nn.gelu, approximate=True),
    "relu": jax.nn.relu,
}
# Fields that leave the logits and their gradients as they are.
BOOKKEEPING_FIELDS = """
    _attn_implementation _attn_implementation_autoset _commit_hash _flash_attn_2_enabled _from_model_config
    _name_or_path attn_implementation chunk_size_feed_forward dtype finetuning_task gradient_checkpointing id2label
    is_decoder is_llama_config label2id max_sequence_length name_or_path num_labels output_attentions
    output_hidden_states output_past prefix pretraining_tp problem_type return_dict task_specific_params tf_legacy_loss
    tokenizer_class torch_dtype torchscript transformers.js_config transformers_version unsloth_fixed unsloth_version
    use_bfloat16 use_cache cache_implementation
"""
GENERATION_FIELDS = """
    bad_words_ids begin_suppress_tokens bos_token_id decoder_start_token_id diversity_penalty do_sample early_stopping
    encoder_no_repeat_ngram_size eos_token_id exponential_decay_length_penalty forced_bos_token_id forced_eos_token_id
    length_penalty max_length min_length no_repeat_ngram_size num_beam_groups num_beams num_return_sequences
    output_scores remove_invalid_values repetition_penalty return_dict_in_generate sep_token_id suppress_tokens
    temperature top_k top_p typical_p unk_token_id
"""
# In these fields, null has a meaning of its own. In all others, null selects the default.
NULLABLE_FIELDS = ("num_key_value_heads", "pad_token_id", "sliding_window")
# Fields that change the mathematics, with the one value that is implemented.
FIXED_FIELDS = {
    "add_cross_attention": False,
    "is_causal": True,
    "is_encoder_decoder": False,
    "pruned_heads": {},
    "rope_interleaved": False,
    "tie_encoder_decoder": False,
    "use_mrope": False,
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Architecture:
    """The hyperparameters that define a language model, by their names in config.json where they have one."""

    vocab_size: int
    hidden_size: int
    intermediate_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    hidden_act: str
    rms_norm_eps: float
    max_position_embeddings: int
    initializer_range: float
    attention_dropout: float
    tie_word_embeddings: bool
    pad_token_id: int | None  # looking this token up gives its embedding no gradient
    attention_scale: float  # multiplies the scores
    rope: Rope
    # Each layer's sliding window in tokens, including the query itself; None means full attention.
    windows: tuple[int | None, ...]
    # What only some families have:
    sliding_rope: Rope | None = None  # replaces `rope` in layers with a window
    qkv_bias: bool = False
    output_bias: bool = False
    mlp_bias: bool = False
    qk_norm: bool = False
    output_norms: bool = False  # the results of attention and MLP are normalized, as well as their inputs
    norm_offset: float = 0.0  # a norm multiplies by its weight plus this
    embedding_scale: float = 1.0
    final_logit_softcapping: float | None = None

    def rope_for(self, window: int | None) -> Rope:
        """Return the rotary embedding of layers with this sliding window, or of full attention for None."""
        return self.rope if window is None else self.sliding_rope or self.rope


def read(values: Mapping[str, Any], source: str) -> Architecture:
    """Parse the fields of a config.json, which errors call `source`, into an architecture. Raises `ValueError`."""
    family = _read_family(Fields(values, source))
    given = {name: value for name, value in values.items() if value is not None or name in NULLABLE_FIELDS}
    config = Fields({**family.defaults, **given}, source)
    config.skip(("model_type",))
    _refuse_other_models(config, family)

    vocab_size = config.size("vocab_size")
    hidden_size = config.size("hidden_size")
    heads, key_value_heads, head_dim = _read_heads(config, hidden_size)
    shared: dict[str, Any] = {
        "vocab_size": vocab_size,
        "hidden_size": hidden_size,
        "intermediate_size": config.size("intermediate_size"),
        "num_hidden_layers": config.size("num_hidden_layers", most=MAX_LAYERS),
        "num_attention_heads": heads,
        "num_key_value_heads": key_value_heads,
        "head_dim": head_dim,
        "hidden_act": config.choice(family.activation_field, ACTIVATIONS),
        "rms_norm_eps": config.positive("rms_norm_eps", 1e-6),
        "max_position_embeddings": config.integer("max_position_embeddings"),
        "initializer_range": config.positive("initializer_range", 0.02),
        "attention_dropout": config.fraction("attention_dropout", 0.0),
        "tie_word_embeddings": config.switch("tie_word_embeddings", False),
        "pad_token_id": _read_pad_token(config, vocab_size),
        "attention_scale": head_dim**-0.5,
    }
    architecture = Architecture(**(shared | family.read(config, shared)))
    config.skip(BOOKKEEPING_FIELDS.split() + GENERATION_FIELDS.split())
    config.refuse_unread(
        "if it leaves the mathematics as it is, pass --config.model.options.ignore=NAME,... (to `generate`: --ignore)"
    )
    return architecture


def flops_per_token(architecture: Architecture, sequence: int, *, frozen: bool) -> float:
    """Count the matmul FLOPs that training needs per token, in a sequence of one document.

    Recomputation, masked scores and adapters do not count. `frozen` weights need no gradient of their own.
    """
    query_width = architecture.num_attention_heads * architecture.head_dim
    key_width = architecture.num_key_value_heads * architecture.head_dim
    layer_rows = 2 * query_width + 2 * key_width + 3 * architecture.intermediate_size
    weights = architecture.hidden_size * (architecture.num_hidden_layers * layer_rows + architecture.vocab_size)
    spans = [min(window or sequence, sequence) for window in architecture.windows]
    keys_seen = sum(span - span * (span - 1) / (2 * sequence) for span in spans)
    return (4 if frozen else 6) * weights + 12 * query_width * keys_seen


def _read_family(config: Fields) -> Family:
    """Look up the model family by `model_type`, and refuse multimodal models."""
    if config.get("text_config") is not None and config.get("vision_config") is not None:
        advice = "this model also reads images, so name a copy of its text model alone"
        config.refuse("model_type", f"one of {', '.join(FAMILIES)}", advice)
    return FAMILIES[config.choice("model_type", FAMILIES)]


def _refuse_other_models(config: Fields, family: Family) -> None:
    """Raise `ValueError` for quantized models, custom code, other heads and unimplemented options."""
    if config.get("quantization_config") is not None:
        config.refuse("quantization_config", "absent", "use the model that was quantized")
    if config.get("auto_map"):
        config.refuse("auto_map", "absent", "a model's own code is never run")
    # Families that share a config reader, such as Mistral and Ministral, may name each other's model classes.
    accepted = [str([other.model_class]).lower() for other in FAMILIES.values() if other.read is family.read]
    if str(config.get("architectures", [family.model_class])).lower() not in accepted:
        config.refuse("architectures", f'["{family.model_class}"]', "no other head is implemented")
    for name, value in FIXED_FIELDS.items():
        config.require(name, value)


def _read_heads(config: Fields, hidden_size: int) -> tuple[int, int, int]:
    """Read and check the numbers of query heads and key-value heads, and their dimension."""
    heads = config.size("num_attention_heads")
    key_value_heads = config.integer("num_key_value_heads", heads)
    if heads % key_value_heads:
        config.refuse("num_key_value_heads", f"a divisor of num_attention_heads = {heads}")
    head_dim = config.size("head_dim", hidden_size // heads)
    if head_dim % 2:
        raise ValueError(f"`head_dim` in {config.source} must be even, for rotary positions, got {head_dim}.")
    return heads, key_value_heads, head_dim


def _read_pad_token(config: Fields, vocab_size: int) -> int | None:
    """Read the padding token's id as a non-negative index, or None if there is none."""
    if config.get("pad_token_id") is None:
        return None
    token = config.integer("pad_token_id", least=-vocab_size)
    if token >= vocab_size:
        config.refuse("pad_token_id", f"below vocab_size = {vocab_size}")
    return token % vocab_size
