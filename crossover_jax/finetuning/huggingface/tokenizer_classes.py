"""Rewrites a tokenizer.json as transformers 5 does, so that an exported model gets the same token ids there.

For most tokenizer classes, transformers keeps the file's vocabulary and merges, but uses the class's own normalizer and
pre-tokenizer. This can change the ids: SmolLM2's file splits off digits first, but its class GPT2Tokenizer does not.
"""

import json
from typing import Any

Fields = dict[str, Any]
QWEN2_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
SENTENCEPIECE_DECODERS: tuple[Fields, ...] = (
    {"type": "Replace", "pattern": {"String": "▁"}, "content": " "},
    {"type": "ByteFallback"},
    {"type": "Fuse"},
)
DEFAULT_TOKENS = {
    "GPT2Tokenizer": {"bos_token": "<|endoftext|>", "eos_token": "<|endoftext|>"},
    "Qwen2Tokenizer": {"eos_token": "<|endoftext|>"},
    "LlamaTokenizer": {"bos_token": "<s>", "eos_token": "</s>"},
    "GemmaTokenizer": {f"{name}_token": f"<{name}>" for name in ("bos", "eos", "unk", "pad", "mask")},
}


def class_name(config: Fields, model_config: Fields) -> str:
    """Return the class that `AutoTokenizer` chooses, given tokenizer_config.json and config.json."""
    declared = config.get("tokenizer_class") or model_config.get("tokenizer_class") or ""
    model_type = model_config.get("model_type")
    if model_type == "qwen2" or (model_type == "qwen3" and not declared):
        return "Qwen2Tokenizer"
    # Their configs name LlamaTokenizer, but transformers uses their tokenizer.json unchanged.
    if model_type in ("mistral", "ministral"):
        return "TokenizersBackend"
    if model_type == "gemma3_text" and not declared:
        return "GemmaTokenizer"
    return str(declared).removesuffix("Fast")


def is_byte_level(fields: Fields) -> bool:
    """Return whether each character of a token in the vocabulary stands for one byte."""
    return '"ByteLevel"' in json.dumps([fields.get("pre_tokenizer"), fields.get("decoder")])


def apply_class_rules(fields: Fields, name: str, config: Fields) -> Fields:
    """Rewrite the fields of tokenizer.json as the class `name` does, without truncation, padding or dropout."""
    fields = {**fields, "truncation": None, "padding": None}
    if fields["model"].get("type", "BPE") != "BPE":
        return fields
    fields["model"] = {**fields["model"], "dropout": None}
    if name == "GPT2Tokenizer":
        return fields | _make_gpt2_fields(fields["model"], config)
    if name == "Qwen2Tokenizer":
        return fields | _make_qwen2_fields(fields["model"], config)
    if name == "LlamaTokenizer" and not is_byte_level(fields):
        return fields | _make_llama_fields(fields["model"], config)
    if name == "GemmaTokenizer":
        return fields | _make_gemma_fields(fields["model"])
    return fields


def portable_config(config: Fields, fields: Fields) -> Fields:
    """Build a tokenizer_config.json with which transformers 4 and 5 load this tokenizer.json unchanged."""
    portable = {key: value for key, value in config.items() if key not in ("auto_map", "add_prefix_space", "backend")}
    portable["tokenizer_class"] = "PreTrainedTokenizerFast"
    # By default, transformers 4 adds a further model input that `generate` refuses.
    portable["model_input_names"] = ["input_ids", "attention_mask"]
    # In transformers 4, the config overrides this setting of tokenizer.json.
    if '"add_prefix_space": true' in json.dumps(fields.get("pre_tokenizer")):
        portable["add_prefix_space"] = True
    if isinstance(portable.get("extra_special_tokens"), list):  # version 4 takes only a dict under this name
        portable["additional_special_tokens"] = portable.pop("extra_special_tokens")
    portable["added_tokens_decoder"] = {
        str(token["id"]): {key: value for key, value in token.items() if key != "id"}
        for token in fields["added_tokens"]
    }
    return portable


def _make_gpt2_fields(model: Fields, config: Fields) -> Fields:
    """Return the fields of tokenizer.json that transformers' GPT2Tokenizer overrides."""
    byte_level = _make_byte_level_fields(config, use_regex=True)
    return {
        "model": _make_bpe_fields(model, byte_fallback=False),
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "decoder": byte_level,
    }


def _make_qwen2_fields(model: Fields, config: Fields) -> Fields:
    """Return the fields of tokenizer.json that transformers' Qwen2Tokenizer overrides."""
    byte_level = _make_byte_level_fields(config, use_regex=False)
    split = {"type": "Split", "pattern": {"Regex": QWEN2_WORDS}, "behavior": "Isolated", "invert": False}
    return {
        "model": _make_bpe_fields(model, byte_fallback=False),
        "normalizer": {"type": "NFC"},
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [split, byte_level]},
        "decoder": byte_level,
    }


def _make_llama_fields(model: Fields, config: Fields) -> Fields:
    """Return the fields of tokenizer.json that transformers' LlamaTokenizer overrides."""
    decoders = list(SENTENCEPIECE_DECODERS)
    scheme = "never"
    if config.get("add_prefix_space") is not False:
        scheme = "always" if config.get("legacy") else "first"
        decoders.append({"type": "Strip", "content": " ", "start": 1, "stop": 0})
    return {
        "model": _make_bpe_fields(model, byte_fallback=True),
        "normalizer": None,
        "pre_tokenizer": {"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": False},
        "decoder": {"type": "Sequence", "decoders": decoders},
    }


def _make_gemma_fields(model: Fields) -> Fields:
    """Return the fields of tokenizer.json that transformers' GemmaTokenizer overrides."""
    return {
        "model": {**_make_bpe_fields(model, byte_fallback=True), "unk_token": "<unk>", "fuse_unk": True},
        "normalizer": {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
        "pre_tokenizer": {
            "type": "Split",
            "pattern": {"String": " "},
            "behavior": "MergedWithPrevious",
            "invert": False,
        },
        "decoder": {"type": "Sequence", "decoders": list(SENTENCEPIECE_DECODERS)},
    }


def _make_bpe_fields(model: Fields, *, byte_fallback: bool) -> Fields:
    """Build the "model" section of tokenizer.json from only the vocabulary and the merges."""
    return {"type": "BPE", "vocab": model["vocab"], "merges": model["merges"], "byte_fallback": byte_fallback}


def _make_byte_level_fields(config: Fields, *, use_regex: bool) -> Fields:
    """Build a ByteLevel pre-tokenizer or decoder for tokenizer.json."""
    add_prefix_space = bool(config.get("add_prefix_space"))
    return {"type": "ByteLevel", "add_prefix_space": add_prefix_space, "trim_offsets": True, "use_regex": use_regex}
