"""The configs of Mistral and Gemma 3, with the fields that their publishers write, and with none."""

import json
import math

import jax
import pytest

from crossover_jax.finetuning.huggingface import pretrained
from crossover_jax.finetuning.models import architecture, causal_lm, sampling
from crossover_jax.finetuning.models.families import FAMILIES
from crossover_jax.finetuning.tasks.language import LanguageModel
from tests.finetuning.language import tiny

SIZES = "vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
SHARED = {
    "attention_dropout": 0.0,
    "initializer_range": 0.02,
    "max_position_embeddings": 32768,
    "rope_theta": 1_000_000,
    "torch_dtype": "bfloat16",
    "transformers_version": "4.50.0",
    "use_cache": True,
}
MISTRAL = SHARED | {
    "architectures": ["MistralForCausalLM"],
    "model_type": "mistral",
    "bos_token_id": 1,
    "eos_token_id": 2,
    "hidden_act": "silu",
    "rms_norm_eps": 1e-5,
    "sliding_window": None,
    "tie_word_embeddings": False,
}
GEMMA = SHARED | {
    "architectures": ["Gemma3ForCausalLM"],
    "model_type": "gemma3_text",
    "attention_bias": False,
    "attn_logit_softcapping": None,
    "bos_token_id": 2,
    "eos_token_id": [1, 106],
    "final_logit_softcapping": None,
    "head_dim": 256,
    "hidden_activation": "gelu_pytorch_tanh",
    "pad_token_id": 0,
    "query_pre_attn_scalar": 256,
    "rms_norm_eps": 1e-6,
    "rope_local_base_freq": 10_000,
    "rope_scaling": None,
    "sliding_window": 512,
}
GEMMA_1B = GEMMA | {"cache_implementation": "hybrid", "sliding_window_pattern": 6}
GEMMA_270M = GEMMA | {
    "_sliding_window_pattern": 6,
    "layer_types": (["sliding_attention"] * 5 + ["full_attention"]) * 3,
    "use_bidirectional_attention": False,
}
# Fields, sizes, the windows of the first layers, and the number of weights.
PUBLISHED = {
    "Mistral 7B v0.1": (MISTRAL | {"sliding_window": 4096}, (32000, 4096, 14336, 32, 32, 8), [4096] * 6, 7_241_732_096),
    "Mistral 7B v0.3": (MISTRAL, (32768, 4096, 14336, 32, 32, 8), [None] * 6, 7_248_023_552),
    "Mistral NeMo": (MISTRAL | {"head_dim": 128}, (131072, 5120, 14336, 40, 32, 8), [None] * 6, 12_247_782_400),
    "Gemma 3 1B": (GEMMA_1B, (262144, 1152, 6912, 26, 4, 1), [512] * 5 + [None], 999_885_952),
    "Gemma 3 270M": (GEMMA_270M, (262144, 640, 2048, 18, 4, 1), [512] * 5 + [None], 268_098_176),
}


@pytest.mark.parametrize("name", PUBLISHED)
def test_a_published_config_gives_its_number_of_weights(name):
    fields, sizes, windows, count = PUBLISHED[name]
    source = pretrained.from_config_fields(fields | dict(zip(SIZES.split(), sizes, strict=True)), name)
    _, shapes, _ = LanguageModel(source, None, "float32", remat=False).abstract()
    assert sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(shapes)) == count
    assert list(source.architecture.windows[:6]) == windows


@pytest.mark.slow
def test_absent_fields_have_the_defaults_of_transformers(tmp_path):
    theirs = tiny.ask_oracle({name: {"model_type": name} for name in FAMILIES}, tmp_path)
    for name in FAMILIES:
        spelled_out = json.loads(str(theirs[name]["config"]))
        assert architecture.read({"model_type": name}, name) == architecture.read(spelled_out, name)


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        (GEMMA | {"use_bidirectional_attention": True}, "`use_bidirectional_attention`"),
        (GEMMA | {"sliding_window": None}, "`sliding_window`"),
        (GEMMA | {"sliding_window_pattern": 0}, "`sliding_window_pattern`"),
        (GEMMA | {"rope_parameters": {"rope_theta": 5.0}}, "under full_attention and sliding_attention"),
        (GEMMA | {"rope_parameters": {"full_attention": 5}}, "`full_attention`"),
        (MISTRAL | {"attention_bias": True}, "`attention_bias`"),
        (MISTRAL | {"query_pre_attn_scalar": 256}, "`query_pre_attn_scalar`"),
        ({"model_type": "gemma3", "text_config": GEMMA, "vision_config": {}}, "also reads images"),
    ],
)
def test_what_a_family_does_not_implement_is_refused_by_name(fields, named):
    with pytest.raises(ValueError, match=named):
        architecture.read(fields, "config.json")


def test_a_tokenizer_may_have_a_token_without_embedding_that_no_prompt_uses(tmp_path):
    source = pretrained.open_model(str(tiny.write("gemma3", tmp_path / "m", vocab_size=256) / "config.json"))
    graphdef, shapes, _ = LanguageModel(source, None, "float32", remat=False).abstract()
    model = causal_lm.merge(graphdef, shapes, {})
    with pytest.raises(ValueError, match="vocab_size of 256, got 256"):
        next(sampling.generate(model, [256], max_new_tokens=1, stop_ids=(), sampling=sampling.Sampling()))


def test_operations_are_counted_for_the_weights_and_the_visible_scores():
    fields = tiny.COMMON | tiny.CONFIGS["ministral"]
    shapes = tiny.list_tensor_shapes(fields)
    weights = sum(math.prod(shape) for name, shape in shapes.items() if "proj" in name or "head" in name)
    pairs = sum(min(place + 1, window) for window in (50, 11, 11) for place in range(50))
    flops = architecture.flops_per_token(architecture.read(fields, "a test"), 50, frozen=False)
    assert flops == pytest.approx(3 * (2 * weights + 2 * 2 * 32 * pairs / 50))
