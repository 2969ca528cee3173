"""LoRA on a base whose added tokens have equal rows in the head, as tokens have that pretraining never saw."""

import json

import jax
import numpy as np
import pytest
import safetensors.numpy

from crossover_jax import trainer
from crossover_jax.finetuning import generate
from crossover_jax.finetuning.huggingface import tokenizer
from tests.released import inputs
from tests.trainer.run.small import warnings_in

EOS, END, TOOL = 256, 257, 258


@pytest.fixture
def config_for(tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))

    def config_for(first_untrained=END, *, noise=0.0, is_eos=False, tied=False, answer="Yes", **keys):
        base = tmp_path / "base"
        inputs.write_model(base, vocab_size=264, hidden_size=32, num_hidden_layers=1, tie_word_embeddings=tied)
        settings = {"eos_token": "<|end|>" if is_eos else tokenizer.BYTES_EOS}
        settings["added_tokens_decoder"] = {END: {"content": "<|end|>", "special": True}, TOOL: {"content": "<tool>"}}
        settings["chat_template"] = tokenizer.BYTES_TEMPLATE.replace(
            "eos_token", "eos_token" if is_eos else "'<|end|>'"
        )
        (base / "chat_template.jinja").unlink()
        (base / "tokenizer_config.json").write_text(json.dumps(settings))
        weights = safetensors.numpy.load_file(base / "model.safetensors")
        head = np.random.default_rng(0).normal(0, 0.5, (264, 32)).astype(np.float32)
        head[first_untrained:] = head[-1] + noise * head[first_untrained:]
        weights["model.embed_tokens.weight" if tied else "lm_head.weight"] = head
        safetensors.numpy.save_file(weights, base / "model.safetensors")
        chats = [[{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": answer}] for n in range(100)]
        (tmp_path / "chat.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
        keys = {"lora": 8, "dataset.sequence": 32} | keys
        return trainer.load_config(model=str(base), data=str(tmp_path / "chat.jsonl"), **keys)

    return config_for


def test_the_run_and_its_export_answer_and_stop(config_for, tmp_path, capsys):
    config = config_for(steps=60, batch_size=8, schedule={"learning_rate": 0.01})
    _, rows = trainer.train(config, tmp_path / "run", devices=jax.devices()[:1])
    assert rows[-1]["eval/mean/loss"] < 0.2 * np.log(7) / 4  # the bound if one token of four has six twins
    trainer.export(tmp_path / "run", tmp_path / "adapter", evaluate="no")
    output = capsys.readouterr().out
    assert "Turns end with <|endoftext|> instead" in output
    assert "WARNING" not in output
    for model in ("run", "adapter"):
        generate.main([str(tmp_path / model), "--prompt=123?", "--max_new_tokens=12"])
        assert capsys.readouterr().out == "Yes\n"
    assert "<|end|>" not in json.loads((tmp_path / "adapter/tokenizer_config.json").read_text())["chat_template"]


@pytest.mark.parametrize(
    ("keys", "end", "named"),
    [
        ({"noise": 0.01}, EOS, []),
        ({"is_eos": True}, EOS, []),
        ({"tied": True}, EOS, []),
        ({"first_untrained": TOOL}, END, []),
        ({"lora": None}, END, []),
        ({"answer": "<tool>", "dataset.accept": "tokens"}, EOS, ["<tool>"]),
        ({"lora.check_end_of_turn": False}, END, ["<|end|>"]),
    ],
)
def test_only_an_untrained_end_is_replaced_and_other_targets_are_named(keys, end, named, config_for, capsys):
    batch = trainer.language_task(config_for(**keys)).train_data.read(np.arange(1), None)
    assert batch["tokens"][batch["trained"]][-1] == end
    assert [text.partition("never learned ")[2].partition(",")[0] for text in warnings_in(capsys)] == named


def test_a_target_that_the_frozen_head_cannot_learn_is_refused(config_for):
    with pytest.raises(ValueError, match=r"never learned <tool>.*accept=tokens"):
        trainer.language_task(config_for(answer="<tool>"))


def test_a_base_without_any_trained_stop_token_is_refused(config_for):
    with pytest.raises(ValueError, match="`--lora` needs a model that can end its answers"):
        trainer.language_task(config_for(EOS))
