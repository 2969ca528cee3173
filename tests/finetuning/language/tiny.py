"""Tiny models with every field off its default, and what transformers and peft compute for them.

    CROSSOVER_JAX_ORACLE=.venv/oracles/bin/python python -m tests.finetuning.language.tiny

stores a summary of that in `expected.npz`, so that `make test` needs no PyTorch. The weights follow from a seed.
"""

import json
import os
import pathlib
import subprocess
import tempfile
import zlib

import ml_dtypes
import numpy as np
import safetensors.numpy

from crossover_jax.finetuning.huggingface import tokenizer
from tests.needs import skip_or_fail_in_ci

HERE = pathlib.Path(__file__).parent
EXPECTED = HERE / "expected.npz"
PAD = 5
COMMON = {
    "vocab_size": 260,
    "hidden_size": 24,
    "intermediate_size": 40,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 512,
    "rms_norm_eps": 1e-2,
    "initializer_range": 0.1,
    "attention_dropout": 0.25,
    "pad_token_id": PAD,
    "bos_token_id": None,
    "eos_token_id": 256,
}
LLAMA3 = {"factor": 4.0, "low_freq_factor": 1.5, "high_freq_factor": 6.0, "original_max_position_embeddings": 64}
YARN = {"factor": 4.0, "original_max_position_embeddings": 128, "beta_fast": 8, "beta_slow": 2}
CONFIGS = {
    "llama": {
        "model_type": "llama",
        "head_dim": 16,
        "attention_bias": True,
        "mlp_bias": True,
        "hidden_act": "gelu",
        "pretraining_tp": 2,
        "rope_theta": 300.0,
        "rope_scaling": {"rope_type": "llama3", **LLAMA3},
    },
    "qwen2": {
        "model_type": "qwen2",
        "tie_word_embeddings": True,
        "hidden_act": "gelu_pytorch_tanh",
        "use_sliding_window": True,
        "sliding_window": 20,
        "max_window_layers": 1,
        "rope_theta": 50,
        "rope_scaling": {"type": "linear", "factor": 2.5},
    },
    "qwen3": {
        "model_type": "qwen3",
        "head_dim": 16,
        "num_key_value_heads": 1,
        "attention_bias": True,
        "use_sliding_window": True,
        "sliding_window": 7,
        "layer_types": ["sliding_attention", "full_attention"],
        "rope_parameters": {"rope_type": "yarn", "rope_theta": 700.0, **YARN},
    },
    "plain": {"model_type": "llama", "tie_word_embeddings": True, "attention_dropout": 0.0, "pad_token_id": None},
    "untruncated": {
        "model_type": "qwen3",
        "head_dim": 16,
        "hidden_act": "relu",
        "tie_word_embeddings": True,
        "sliding_window": 3,  # without `use_sliding_window`
        "max_window_layers": 0,
        "original_max_position_embeddings": 96,
        "rope_scaling": {"rope_type": "yarn", "truncate": False, "mscale": 2.0, "mscale_all_dim": 0.5, **YARN},
    },
    "mistral": {
        "model_type": "mistral",
        "head_dim": 8,
        "hidden_act": "gelu_new",
        "tie_word_embeddings": True,
        "sliding_window": 30,
        "rope_theta": 200.0,
        "rope_scaling": {"rope_type": "linear", "factor": 1.5},
    },
    "ministral": {
        "model_type": "ministral",
        "head_dim": 8,
        "num_hidden_layers": 3,
        "sliding_window": 11,
        "layer_types": ["full_attention", "sliding_attention", "sliding_attention"],
    },
    "gemma3": {
        "model_type": "gemma3_text",
        "head_dim": 16,
        "num_hidden_layers": 7,  # two periods, and the start of a third
        "hidden_activation": "silu",
        "attention_bias": True,
        "tie_word_embeddings": False,
        "query_pre_attn_scalar": 200,
        "sliding_window": 12,
        "sliding_window_pattern": 3,
        "final_logit_softcapping": 4.0,
        "attn_logit_softcapping": 2.0,
        "rope_theta": 900.0,
        "rope_local_base_freq": 40.0,
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
    },
    "gemma3_respelled": {
        "model_type": "gemma3_text",
        "head_dim": 16,
        "tie_word_embeddings": True,
        "sliding_window": 9,
        "layer_types": ["full_attention", "sliding_attention"],
        "rope_parameters": {
            "full_attention": {"rope_type": "yarn", "rope_theta": 700.0, **YARN},
            "sliding_attention": {"rope_type": "linear", "rope_theta": 60.0, "factor": 2.0},
        },
    },
}
SHARDED_BFLOAT16 = ("qwen2", "qwen3")
ADAPTER = {"r": 3, "lora_alpha": 5, "use_rslora": True, "target_modules": ["v_proj", "o_proj", "up_proj"]}
ADAPTED = "llama"
NAMES = [*CONFIGS, "adapter"]
GENERATION = {"eos_token_id": 256, "repetition_penalty": 1.3}
LENGTHS = (140, 9, 70, 60)  # of the documents; the first spans two blocks of attention
ROWS = ((1, 0), (2, 3))  # the documents in each row
SEQUENCE = 151
PROMPT_LENGTH = 250  # the cache has to grow
NEW_TOKENS = 12
KEPT_POSITIONS = [0, 30, 139]


def random(name):
    return np.random.RandomState(zlib.crc32(name.encode()))  # its streams never change


def list_tensor_shapes(config):
    """Return the name and shape of each tensor that transformers expects for a config."""
    kind, width, inner = config["model_type"], config["hidden_size"], config["intermediate_size"]
    head_dim = config.get("head_dim", width // config["num_attention_heads"])
    queries, keys = head_dim * config["num_attention_heads"], head_dim * config["num_key_value_heads"]
    has_bias = config.get("attention_bias", False)
    linear = {
        "self_attn.q_proj": (queries, width, has_bias or kind == "qwen2"),
        "self_attn.k_proj": (keys, width, has_bias or kind == "qwen2"),
        "self_attn.v_proj": (keys, width, has_bias or kind == "qwen2"),
        "self_attn.o_proj": (width, queries, has_bias),
        "mlp.gate_proj": (inner, width, config.get("mlp_bias")),
        "mlp.up_proj": (inner, width, config.get("mlp_bias")),
        "mlp.down_proj": (width, inner, config.get("mlp_bias")),
    }
    layer = {"input_layernorm.weight": (width,), "post_attention_layernorm.weight": (width,)}
    if kind == "gemma3_text":
        layer |= {"pre_feedforward_layernorm.weight": (width,), "post_feedforward_layernorm.weight": (width,)}
    if kind in ("qwen3", "gemma3_text"):
        layer |= {"self_attn.q_norm.weight": (head_dim,), "self_attn.k_norm.weight": (head_dim,)}
    for name, (outputs, inputs, bias) in linear.items():
        layer[f"{name}.weight"] = (outputs, inputs)
        if bias:
            layer[f"{name}.bias"] = (outputs,)
    shapes = {"model.embed_tokens.weight": (config["vocab_size"], width), "model.norm.weight": (width,)}
    if not config.get("tie_word_embeddings"):
        shapes["lm_head.weight"] = (config["vocab_size"], width)
    for number in range(config["num_hidden_layers"]):
        shapes |= {f"model.layers.{number}.{name}": shape for name, shape in layer.items()}
    return shapes


def make_random_tensors(shapes, dtype=np.float32):
    return {
        name: (random(name).normal(1.0 if "norm" in name else 0.0, 0.25, shape)).astype(dtype)
        for name, shape in shapes.items()
    }


def write(name, folder, **changes):
    """Write a tiny model, or "adapter" and its base, as transformers and peft do, with a byte-level tokenizer."""
    folder.mkdir(parents=True)
    if name == "adapter":
        return _write_adapter(folder, changes)
    config = COMMON | CONFIGS[name]
    (folder / "config.json").write_text(json.dumps(config | changes))
    (folder / "generation_config.json").write_text(json.dumps(GENERATION))
    tokenizer.of_bytes().save(folder)
    if name not in SHARDED_BFLOAT16:
        safetensors.numpy.save_file(
            make_random_tensors(list_tensor_shapes(config)), folder / "model.safetensors", {"format": "pt"}
        )
        return folder
    tensors = make_random_tensors(list_tensor_shapes(config), ml_dtypes.bfloat16)
    files = {tensor: f"model-0000{1 + number % 2}-of-00002.safetensors" for number, tensor in enumerate(tensors)}
    for file in set(files.values()):
        own = {tensor: value for tensor, value in tensors.items() if files[tensor] == file}
        safetensors.numpy.save_file(own, folder / file, {"format": "pt"})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    return folder


def _write_adapter(folder, changes):
    base = write(ADAPTED, folder.with_name(f"{folder.name}-base"))
    config = {"peft_type": "LORA", "task_type": "CAUSAL_LM", "base_model_name_or_path": str(base), **ADAPTER}
    (folder / "adapter_config.json").write_text(json.dumps(config | changes))
    shapes = {}
    for name, shape in list_tensor_shapes(COMMON | CONFIGS[ADAPTED]).items():
        module = name.removesuffix(".weight")
        if module.endswith(tuple(ADAPTER["target_modules"])):
            shapes[f"base_model.model.{module}.lora_A.weight"] = (ADAPTER["r"], shape[1])
            shapes[f"base_model.model.{module}.lora_B.weight"] = (shape[0], ADAPTER["r"])
    safetensors.numpy.save_file(make_random_tensors(shapes), folder / "adapter_model.safetensors", {"format": "pt"})
    return folder


def documents():
    """Generate the test documents' tokens and loss masks."""
    rng = random("documents")
    tokens = [rng.randint(0, 257, length) for length in LENGTHS]
    tokens[0][[3, 50]] = PAD
    trained = [np.append(False, rng.rand(length - 1) < 0.7) for length in LENGTHS]
    return tokens, trained


def make_packed_batch():
    """Pack the test documents into one batch."""
    batch = {name: np.zeros((len(ROWS), SEQUENCE), np.int32) for name in ("tokens", "positions", "segments")}
    batch["trained"] = np.zeros((len(ROWS), SEQUENCE), bool)
    tokens, trained = documents()
    for row, numbers in enumerate(ROWS):
        start = 0
        for segment, number in enumerate(numbers, 1):
            place = (row, slice(start, start + LENGTHS[number]))
            batch["tokens"][place] = tokens[number]
            batch["positions"][place] = np.arange(LENGTHS[number])
            batch["segments"][place] = segment
            batch["trained"][place] = trained[number]
            start += LENGTHS[number]
    return batch


def unpack_batch(batch):
    """Split a packed batch into its documents, as fields of a job for `oracle.py`."""
    job = {"documents": [], "trained": []}
    for tokens, segments, trained in zip(batch["tokens"], batch["segments"], batch["trained"], strict=True):
        for segment in sorted(set(segments) - {0}):
            job["documents"].append(tokens[segments == segment].tolist())
            job["trained"].append(trained[segments == segment].tolist())
    return job


def prompt():
    return random("prompt").randint(0, 256, PROMPT_LENGTH).tolist()


def ask_oracle(jobs, scratch):
    """Run jobs with transformers in `oracle.py`, and return the results by job."""
    python = os.environ.get("CROSSOVER_JAX_ORACLE")
    if not python:
        skip_or_fail_in_ci(
            "$CROSSOVER_JAX_ORACLE names no Python with transformers and peft: `make test-all` sets one up"
        )
    (scratch / "jobs.json").write_text(json.dumps(jobs, default=str))
    command = [python, HERE / "oracle.py", scratch / "jobs.json", scratch / "results.npz"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stderr
    return load_results(scratch / "results.npz")


def load_results(path):
    results = {}
    with np.load(path) as stored:
        for key, value in stored.items():
            job, _, name = key.partition("/")
            results.setdefault(job, {})[name] = value
    return results


def run_transformers(scratch):
    tokens, trained = documents()
    job = {
        "documents": [each.tolist() for each in tokens],
        "trained": [each.tolist() for each in trained],
        "gradients": True,
        "prompts": [prompt()],
        "max_new_tokens": NEW_TOKENS,
    }
    return ask_oracle({name: job | {"folder": write(name, scratch / name)} for name in NAMES}, scratch)


def summary(results):
    """Reduce results to a few logits and four random projections of each gradient, which any wrong entry changes."""
    gradients = sorted(name for name in results if name.startswith("gradient/"))
    projections = [random(name).normal(size=(4, results[name].size)) @ results[name].ravel() for name in gradients]
    return {
        "logits": results["logits"][KEPT_POSITIONS],
        "loss": results["loss"],
        "projections": np.array(projections, np.float32),
    }


def main():
    stored = {}
    with tempfile.TemporaryDirectory() as scratch:
        for name, results in run_transformers(pathlib.Path(scratch)).items():
            kept = summary(results) | {"tokens": results["tokens/0"]}
            stored |= {f"{name}/{key}": value for key, value in kept.items()}
    np.savez_compressed(EXPECTED, **stored)


if __name__ == "__main__":
    main()
