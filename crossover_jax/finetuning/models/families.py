"""The families of models: for each `model_type`, one record of how it differs from the others.

Fields that all families have are read by `architecture.read`.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from crossover_jax.finetuning.models import rope
from crossover_jax.finetuning.models.fields import Fields

FULL = "full_attention"
SLIDING = "sliding_attention"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Family:
    """A model family, such as Llama, as transformers defines it.

    Attributes:
      model_class: the name of its model class in transformers.
      defaults: the values of absent fields. Sizes have no other default, so no family gets another's by mistake.
      read: `read(config, shared)` returns the family-specific fields of `Architecture`, given the common ones.
      activation_field: the field that names the activation of the MLP.
    """

    model_class: str
    defaults: Mapping[str, Any]
    read: Callable[[Fields, Mapping[str, Any]], dict[str, Any]]
    activation_field: str = "hidden_act"


def _read_llama(config: Fields, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Read the fields of config.json that are specific to Llama."""
    _require_whole_heads(config, shared)
    return {
        **_read_attention_biases(config),
        "mlp_bias": config.switch("mlp_bias", False),
        "rope": _read_rope(config, shared),
        "windows": (None,) * shared["num_hidden_layers"],
    }


def _read_mistral(config: Fields, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Read the fields of config.json that are specific to Mistral."""
    config.require("attention_bias", False)
    config.require("mlp_bias", False)
    windows = _read_layer_windows(config, _read_sliding_window(config), [True] * shared["num_hidden_layers"])
    return {"rope": _read_rope(config, shared), "windows": windows}


def _read_qwen2(config: Fields, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Read the fields of config.json that are specific to Qwen2."""
    config.require("attention_bias", True)
    return {**_read_qwen(config, shared), "qkv_bias": True}


def _read_qwen3(config: Fields, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Read the fields of config.json that are specific to Qwen3."""
    return {**_read_qwen(config, shared), **_read_attention_biases(config), "qk_norm": True}


def _read_qwen(config: Fields, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Read the rotary embedding and sliding windows, which Qwen2 and Qwen3 configure alike."""
    config.require("mlp_bias", False)
    config.skip(("sliding_window",))
    window = _read_sliding_window(config) if config.switch("use_sliding_window", False) else None
    first = config.integer("max_window_layers", 28, least=0)
    slides = [layer >= first for layer in range(shared["num_hidden_layers"])]
    return {"rope": _read_rope(config, shared), "windows": _read_layer_windows(config, window, slides)}


def _read_gemma3(config: Fields, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Read the fields of config.json that are specific to Gemma 3."""
    _require_whole_heads(config, shared)
    config.require("use_bidirectional_attention", False)
    # Gemma 3 in transformers stores these two, and applies neither.
    config.skip(("attn_logit_softcapping", "_sliding_window_pattern"))
    period = config.integer("sliding_window_pattern", 6)
    slides = [(layer + 1) % period != 0 for layer in range(shared["num_hidden_layers"])]
    soft_cap = None
    if config.get("final_logit_softcapping") is not None:
        soft_cap = config.positive("final_logit_softcapping")
    return {
        **_read_attention_biases(config),
        **_read_gemma3_ropes(config, shared),
        "windows": _read_layer_windows(config, config.integer("sliding_window"), slides),
        "attention_scale": config.positive("query_pre_attn_scalar", 256) ** -0.5,
        "embedding_scale": shared["hidden_size"] ** 0.5,
        "final_logit_softcapping": soft_cap,
        "qk_norm": True,
        "output_norms": True,
        "norm_offset": 1.0,
    }


def _read_gemma3_ropes(config: Fields, shared: Mapping[str, Any]) -> dict[str, rope.Rope]:
    """Read Gemma 3's two rotary embeddings, for layers of full and of sliding attention.

    In the older config format, `rope_scaling` applies only to the layers with full attention.
    """
    by_kind = config.nested("rope_parameters")
    full = {"rope_theta": config.positive("rope_theta", 1_000_000.0), "rope_type": "default"}
    if by_kind.get(FULL) is not None:
        del full["rope_type"]
    full |= {**by_kind.nested(FULL).values, **config.nested("rope_scaling").values}
    sliding = {"rope_theta": config.positive("rope_local_base_freq", 10_000.0), **by_kind.nested(SLIDING).values}
    by_kind.refuse_unread(f"give the parameters under {FULL} and {SLIDING}")
    return {
        "rope": _read_rope(Fields({"rope_parameters": full}, config.source), shared),
        "sliding_rope": _read_rope(Fields({"rope_parameters": sliding}, config.source), shared),
    }


LLAMA = Family(
    model_class="LlamaForCausalLM",
    defaults={
        "vocab_size": 32_000,
        "hidden_size": 4096,
        "intermediate_size": 11_008,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "max_position_embeddings": 2048,
        "hidden_act": "silu",
    },
    read=_read_llama,
)
MISTRAL = Family(
    model_class="MistralForCausalLM",
    defaults={
        **LLAMA.defaults,
        "intermediate_size": 14_336,
        "num_key_value_heads": 8,
        "max_position_embeddings": 131_072,
        "sliding_window": 4096,
    },
    read=_read_mistral,
)
QWEN2 = Family(
    model_class="Qwen2ForCausalLM",
    defaults={
        **LLAMA.defaults,
        "vocab_size": 151_936,
        "intermediate_size": 22_016,
        "num_key_value_heads": 32,
        "max_position_embeddings": 32_768,
        "sliding_window": 4096,
    },
    read=_read_qwen2,
)
QWEN3 = Family(model_class="Qwen3ForCausalLM", defaults={**QWEN2.defaults, "head_dim": 128}, read=_read_qwen3)
GEMMA3 = Family(
    model_class="Gemma3ForCausalLM",
    defaults={
        "vocab_size": 262_208,
        "hidden_size": 2304,
        "intermediate_size": 9216,
        "num_hidden_layers": 26,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "max_position_embeddings": 131_072,
        "hidden_activation": "gelu_pytorch_tanh",
        "sliding_window": 4096,
        "pad_token_id": 0,
        "tie_word_embeddings": True,
    },
    read=_read_gemma3,
    activation_field="hidden_activation",
)
FAMILIES = {
    "llama": LLAMA,
    "mistral": MISTRAL,
    "ministral": dataclasses.replace(MISTRAL, model_class="MinistralForCausalLM"),  # Mistral with `layer_types`
    "qwen2": QWEN2,
    "qwen3": QWEN3,
    "gemma3_text": GEMMA3,
}


def _read_attention_biases(config: Fields) -> dict[str, bool]:
    has_bias = config.switch("attention_bias", False)
    return {"qkv_bias": has_bias, "output_bias": has_bias}


def _require_whole_heads(config: Fields, shared: Mapping[str, Any]) -> None:
    """Raise `ValueError` unless the number of attention heads divides the hidden size."""
    if shared["hidden_size"] % shared["num_attention_heads"]:
        config.refuse("num_attention_heads", f"a divisor of hidden_size = {shared['hidden_size']}")


def _read_rope(config: Fields, shared: Mapping[str, Any]) -> rope.Rope:
    return rope.read(config, shared["head_dim"], shared["max_position_embeddings"])


def _read_sliding_window(config: Fields) -> int | None:
    return None if config.get("sliding_window") is None else config.integer("sliding_window")


def _read_layer_windows(config: Fields, window: int | None, slides: Sequence[bool]) -> tuple[int | None, ...]:
    """Return each layer's sliding window, or None for full attention, by `layer_types` or else by `slides`."""
    kinds = config.get("layer_types")
    if kinds is not None:
        allowed = [FULL] if window is None else [FULL, SLIDING]
        if not isinstance(kinds, list) or len(kinds) != len(slides) or any(kind not in allowed for kind in kinds):
            config.refuse("layer_types", f"a list with {' or '.join(allowed)} for each of {len(slides)} layers")
        slides = [kind == SLIDING for kind in kinds]
    return tuple(window if is_sliding else None for is_sliding in slides)
