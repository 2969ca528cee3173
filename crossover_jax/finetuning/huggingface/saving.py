"""Writes a trained language model as a folder that transformers loads, or an adapter as one that peft loads.

Weights are float32 unless a narrower dtype is asked for: bfloat16 has three significant digits, and fine-tuning often
changes only the fourth. Configs have the field names of both transformers 4 and 5, because other programs read either.
"""

import json
import pathlib
from collections.abc import Mapping
from typing import Any

import jax.numpy as jnp

from crossover_jax.finetuning.huggingface import hub, lora, tensors
from crossover_jax.finetuning.huggingface.base_record import BaseRecord
from crossover_jax.finetuning.huggingface.pretrained import Pretrained
from crossover_jax.finetuning.models import architecture
from crossover_jax.finetuning.models.families import FULL, SLIDING
from crossover_jax.trainer.files.model_files import write_json
from crossover_jax.trainer.files.paths import is_bucket
from crossover_jax.trainer.quoting import for_markdown

LOAD_MODEL = """import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

model = AutoModelForCausalLM.from_pretrained(".", dtype=torch.{dtype})
tokenizer = AutoTokenizer.from_pretrained(".")"""
LOAD_ADAPTER = """import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

base = AutoModelForCausalLM.from_pretrained({base}, dtype=torch.float32)
base.generation_config = GenerationConfig.from_pretrained(".")  # where answers end; peft does not read it
model = PeftModel.from_pretrained(base, ".")
tokenizer = AutoTokenizer.from_pretrained(".")"""
CHAT_PROMPT = """messages = [{"role": "user", "content": "What is gossip?"}]
prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=True, return_tensors="pt")"""
TEXT_PROMPT = """prompt = tokenizer("Gossip is", return_tensors="pt")"""
GENERATE = """\
ids = model.generate(input_ids=prompt["input_ids"], attention_mask=prompt["attention_mask"], max_new_tokens=64)
print(tokenizer.decode(ids[0, prompt["input_ids"].shape[1] :], skip_special_tokens=True))"""


def write_model(
    folder: pathlib.Path,
    source: Pretrained,
    named: Mapping[str, Any],
    summary: str,
    *,
    has_chats: bool,
    dtype: str | None = None,
) -> None:
    """Write a model's weights, config, tokenizer and card as a folder that transformers loads.

    `named` maps tensor names to the trained weights, and `source` is the model that training started from. `summary`
    describes the run on the card, and `has_chats` says whether the training data had conversations.
    """
    dtype = dtype or "float32"
    wanted = jnp.dtype(dtype)
    tensors.write_folder(folder, {name: x if x.dtype == wanted else x.astype(wanted) for name, x in named.items()})
    fields = {name: value for name, value in source.fields.items() if name != "_name_or_path"}
    fields["architectures"] = [architecture.CLASSES[fields["model_type"]]]
    fields["dtype"] = dtype
    fields["torch_dtype"] = dtype  # its name before transformers 4.56
    write_json(folder / hub.CONFIG, fields | rope_fields(fields))
    _write_tokenizer_and_generation(folder, source, has_chats)
    _write_card(folder, source, "transformers", LOAD_MODEL.format(dtype=dtype), summary, has_chats)


def rope_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config's RoPE settings in the formats of both transformers 4 and 5.

    Without the older format, transformers 4 silently takes θ = 10,000.

    >>> rope_fields({"rope_parameters": {"rope_type": "default", "rope_theta": 1e5}})
    {'rope_theta': 100000.0, 'rope_scaling': None, 'rope_parameters': {'rope_type': 'default', 'rope_theta': 100000.0}}
    """
    parameters = fields.get("rope_parameters") or {}
    if fields.get("model_type") == "gemma3_text":  # full and sliding attention layers have separate RoPE settings
        full = {**(parameters.get(FULL) or {"rope_type": "default"}), **(fields.get("rope_scaling") or {})}
        full = _fill_rope_defaults(full, fields.get("rope_theta") or 1_000_000.0)
        sliding = _fill_rope_defaults(parameters.get(SLIDING) or {}, fields.get("rope_local_base_freq") or 10_000.0)
        extra_fields = {
            "rope_local_base_freq": sliding["rope_theta"],
            "rope_parameters": {FULL: full, SLIDING: sliding},
        }
    else:
        full = _fill_rope_defaults(fields.get("rope_scaling") or parameters, fields.get("rope_theta") or 10_000.0)
        original_length = fields.get("original_max_position_embeddings")
        # The top-level field takes precedence, but transformers 4 reads only the nested one.
        if original_length and full["rope_type"] in ("llama3", "yarn"):
            full["original_max_position_embeddings"] = original_length
        extra_fields = {"rope_parameters": full}
    scaling = {name: value for name, value in full.items() if name != "rope_theta"}
    return {
        "rope_theta": full["rope_theta"],
        "rope_scaling": None if full["rope_type"] == "default" else scaling,
        **extra_fields,
    }


def _fill_rope_defaults(parameters: Mapping[str, Any], theta: float) -> dict[str, Any]:
    """Fill in the defaults of `rope_type` and `rope_theta` in RoPE parameters."""
    kind = parameters.get("rope_type") or parameters.get("type") or "default"
    return {**parameters, "rope_type": kind, "rope_theta": parameters.get("rope_theta") or theta}


def write_adapter(
    folder: pathlib.Path,
    source: Pretrained,
    settings: lora.Lora,
    named: Mapping[str, Any],
    summary: str,
    *,
    has_chats: bool,
    quantize: str | None = None,
) -> None:
    """Write a LoRA adapter, with its tokenizer and card, as a folder that peft loads.

    `named` maps tensor names to the adapter's weights. `source` is the base model, and `quantize` is the base model's
    quantization format during training.
    """
    digest = tensors.sample_digest(source.stored) if source.stored else None  # an export need not download its base
    record = BaseRecord(quantize, digest, ",".join(source.ignored))
    tensors.write_file(folder / hub.ADAPTER_WEIGHTS, named, record.as_metadata())
    write_json(folder / hub.ADAPTER_CONFIG, lora.config_fields(settings, source.name, source.revision))
    _write_tokenizer_and_generation(folder, source, has_chats)
    base = json.dumps("./base" if is_bucket(source.name) else source.name, ensure_ascii=False)
    if source.revision is not None:
        base += f', revision="{source.revision}"'
    _write_card(folder, source, "peft", LOAD_ADAPTER.format(base=base), summary, has_chats)


def _write_tokenizer_and_generation(folder: pathlib.Path, source: Pretrained, has_chats: bool) -> None:
    """Write the tokenizer and the generation config beside the weights."""
    source.tokenizer.save(folder)
    # A model trained from scratch on plain text gets no chat template, or tools would treat it as a chat model.
    if source.stored is None and not has_chats:
        (folder / "chat_template.jinja").unlink(missing_ok=True)
    generation = {name: value for name, value in source.generation.items() if name != "_from_model_config"}
    # After training on chats, the stop tokens include the end-of-turn token.
    generation["eos_token_id"] = list(source.tokenizer.stop_ids(is_chat=has_chats))
    write_json(folder / hub.GENERATION_CONFIG, generation)


def _write_card(
    folder: pathlib.Path, source: Pretrained, library: str, loading: str, summary: str, has_chats: bool
) -> None:
    """Write the model card, README.md, with the code that loads and prompts the model."""
    metadata = [f"library_name: {library}", "pipeline_tag: text-generation", "tags:", "- crossover_jax"]
    if source.stored is None:
        title = f"A {source.fields['model_type']} model, trained from scratch"
        origin = ""
    else:
        kind = "A LoRA adapter for" if library == "peft" else "A fine-tuning of"
        title = f"{kind} {for_markdown(source.name)}"
        origin = " The licence of the base model applies."
        if source.revision is not None:  # the Hub refuses a card whose base is a path
            metadata.insert(0, f"base_model: {source.name}")
    flags = "" if has_chats else " --raw"
    prompt = CHAT_PROMPT if has_chats and source.tokenizer.has_template else TEXT_PROMPT
    needs_copy = library == "peft" and is_bucket(source.name)
    copy = f", with a copy of {for_markdown(source.name)} in ./base" if needs_copy else ""
    parts = [
        "\n".join(["---", *metadata, "---"]),
        f"# {title}",
        f"Trained with crossover_jax.{origin}",
        "## Use",
        f"In this folder{copy}:",
        f'```bash\ncrossover-jax generate .{flags} --prompt="..."\n```',
        f"```python\n{loading}\n\n{prompt}\n{GENERATE}\n```",
        summary.strip(),
    ]
    (folder / "README.md").write_text("\n\n".join(parts) + "\n", encoding="utf-8")
