"""What is not implemented is refused by name, and files are read as people have them."""

import json

import numpy as np
import pytest
import safetensors.numpy
from huggingface_hub import constants

from crossover_jax.finetuning import generate
from crossover_jax.finetuning.huggingface import hub, pretrained, saving, tensors, tokenizer
from crossover_jax.finetuning.models import sampling
from crossover_jax.finetuning.tasks import language
from tests.finetuning.documents import tokenizer_cases
from tests.finetuning.language import tiny
from tests.finetuning.language.test_model import config_of


def task_of(model, rank=None, **options):
    return language.make_task(config_of(model, rank, **options), with_data=False)


@pytest.mark.parametrize(
    ("name", "changes", "named"),
    [
        ("plain", {"model_type": "gemma"}, "`model_type`"),
        ("plain", {"quantization_config": {"bits": 4}}, "`quantization_config`"),
        ("plain", {"auto_map": {"AutoModel": "own.Model"}}, "`auto_map`"),
        ("plain", {"architectures": ["LlamaForSequenceClassification"]}, "`architectures`"),
        ("plain", {"logit_scale": 0.5}, "`logit_scale`"),
        ("plain", {"use_rope": False}, "`use_rope`"),
        ("plain", {"sliding_window": 8}, "`sliding_window`"),
        ("plain", {"is_causal": False}, "`is_causal`"),
        ("plain", {"partial_rotary_factor": 0.5}, "`partial_rotary_factor`"),
        ("plain", {"rope_scaling": {"type": "dynamic", "factor": 2}}, "dynamic"),
        ("plain", {"rope_parameters": {"rope_type": "linear", "factor": 2, "skew": 1}}, "`skew`"),
        ("plain", {"hidden_act": "mish"}, "`hidden_act`"),
        ("plain", {"hidden_size": "24"}, "`hidden_size`"),
        ("plain", {"num_key_value_heads": 3}, "`num_key_value_heads`"),
        ("plain", {"vocab_size": 100}, "`vocab_size`"),
        ("plain", {"tie_word_embeddings": False}, "lacks the tensor lm_head.weight"),
        ("plain", {"intermediate_size": 41}, "down_proj.weight .* shape"),
        ("llama", {"mlp_bias": False}, "no place, such as .*bias"),
        ("llama", {"tie_word_embeddings": True}, "lm_head.weight differs"),
        ("qwen2", {"attention_bias": False}, "`attention_bias`"),
        ("qwen3", {"layer_types": ["chunked_attention"] * 2}, "`layer_types`"),
        ("adapter", {"use_dora": True}, "`use_dora`"),
        ("adapter", {"init_lora_weights": "pissa"}, "`init_lora_weights`"),
        ("adapter", {"base_model_name_or_path": "/no/such/folder"}, "base model .* no such folder"),
    ],
)
def test_a_config_that_is_not_implemented_is_refused_by_name(name, changes, named, tmp_path):
    with pytest.raises(ValueError, match=named) as caught:
        task_of(tiny.write(name, tmp_path / "m", **changes))
    assert "\n" not in str(caught.value)


def test_a_field_can_be_declared_harmless_and_options_are_checked(tmp_path):
    folder = tiny.write("plain", tmp_path / "m", trained_by="me")
    assert task_of(folder, ignore="trained_by").pretrained is not None
    with pytest.raises(ValueError, match="did you mean remat"):
        task_of(folder, remate=True)
    with pytest.raises(ValueError, match="`--lora` needs pretrained weights"):
        task_of("decoder", 4)


def test_a_config_alone_starts_from_random_weights_but_a_folder_without_weights_does_not(tmp_path):
    folder = tiny.write("plain", tmp_path / "m")
    assert task_of(folder / "config.json").pretrained is None
    weights = folder / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-9])
    with pytest.raises(ValueError, match="whole safetensors file"):
        task_of(folder)
    weights.unlink()
    with pytest.raises(ValueError, match="from_scratch=True"):
        task_of(folder)
    assert task_of(folder, from_scratch=True).pretrained is None


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_config_is_read_as_windows_saves_it(encoding, tmp_path):
    folder = tiny.write("plain", tmp_path / "m")
    digest = task_of(folder, 2).frozen_digest
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()), indent=2), encoding, newline="\r\n")
    assert task_of(folder, 2).frozen_digest == digest


def test_the_digest_of_a_base_follows_its_bytes_and_not_its_place(tmp_path):
    first, second = (tiny.write("plain", tmp_path / name) for name in "ab")
    assert task_of(first, 2).frozen_digest == task_of(second, 2).frozen_digest
    weights = second / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-1] + b"\x01")
    assert task_of(first, 2).frozen_digest != task_of(second, 2).frozen_digest


def test_shards_are_written_and_slices_are_read_as_numpy_has_them(tmp_path):
    arrays = tiny.make_random_tensors({"a": (5, 7), "b": (5, 7)})
    tensors.write_folder(tmp_path, arrays, shard_bytes=200)
    assert list(safetensors.numpy.load_file(tmp_path / "model-00002-of-00002.safetensors")) == ["b"]
    lazy = tensors.stack(list(tensors.read_folder(tmp_path).values())).transpose(2, 0, 1)
    np.testing.assert_array_equal(lazy[2:6, 1:, :-1], np.stack(list(arrays.values())).transpose(2, 0, 1)[2:6, 1:, :-1])


def test_tokens_are_sampled_with_their_probabilities():
    rng = np.random.default_rng(0)
    how = sampling.Sampling(temperature=0.5, top_k=3, top_p=0.8)
    drawn = [sampling.choose(np.log([0.1, 0.4, 0.2, 0.3]), [], how, rng) for _ in range(3000)]
    # Squared, the first three are 16 : 9 : 4, of which two have more than 0.8.
    np.testing.assert_allclose(np.bincount(drawn) / 3000, [0, 16 / 25, 0, 9 / 25], atol=0.03)


def test_text_is_streamed_in_whole_characters():
    of_bytes = tokenizer.of_bytes()
    assert list(generate.decode_incrementally(of_bytes, [65], [*"é€!".encode(), 256])) == ["é", "€", "!", ""]


def test_a_base_model_that_chats_stops_at_the_end_of_its_turn(tmp_path, monkeypatch):
    """As in Qwen's base models, the template ends turns with a token that no config names."""
    folder = tiny.write("plain", tmp_path / "m", vocab_size=268)
    config = (folder / "config.json").read_text()
    (tokenizer_cases.write("qwen", folder) / "config.json").write_text(config)
    (folder / "generation_config.json").unlink()
    source = pretrained.open_model(str(folder))
    end_of_text, end_of_turn = source.tokenizer.encode("<|endoftext|><|im_end|>")

    stops = []
    monkeypatch.setattr(generate, "load", lambda *_, **__: generate.Loaded(None, source, is_chat=True))
    monkeypatch.setattr(sampling, "generate", lambda *_, stop_ids, **__: stops.append(stop_ids) or [])
    for has_chats in (True, False):
        generate.main([str(folder), "--prompt=Hi", "--chat" if has_chats else "--raw"])
        saving.write_model(tmp_path, source, {"a": np.zeros(1)}, "", has_chats=has_chats)
        exported = json.loads((tmp_path / "generation_config.json").read_text())["eos_token_id"]
        for found in (stops[-1], exported):
            assert end_of_text in found
            assert (end_of_turn in found) == has_chats


def test_an_adapter_with_its_own_tokenizer_stops_where_its_base_does(tmp_path):
    """peft saves no generation config, and generates by that of the base."""
    folder = tiny.write("adapter", tmp_path / "m")
    tokenizer.of_bytes().save(folder)
    (tmp_path / "m-base" / "generation_config.json").write_text('{"eos_token_id": [256, 7]}')
    assert pretrained.open_model(str(folder)).tokenizer.eos_ids == (256, 7)


def test_an_adapter_in_the_hubs_cache_is_found_offline(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    repository = tmp_path / "models--me--adapter"
    tiny.write("adapter", repository / "snapshots" / ("a" * 40))
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text("a" * 40)
    assert hub.model_file("me/adapter", "config.json") is None
    assert pretrained.open_model("me/adapter").adapter.lora.rank == tiny.ADAPTER["r"]
    with pytest.raises(ValueError, match="not in the cache"):
        hub.model_file("me/other", "config.json")
