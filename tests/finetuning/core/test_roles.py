"""The roles of the weights of the Hub's models."""

import pytest

from crossover_jax.trainer import tasks
from tests.finetuning.language import tiny
from tests.trainer.core.test_roles import (
    TABLE,
    assert_decay_as_by_names,
    assert_roles,
)
from tests.trainer.planning.test_fitting import ONE_DEVICE, resolved


@pytest.mark.parametrize(("family", "lora"), [("llama", None), ("qwen2", 2), ("gemma3", None)])
def test_the_families_of_the_hub(family, lora, tmp_path):
    tiny.write(family, tmp_path / "base")
    config = resolved(ONE_DEVICE, model=str(tmp_path / "base"), data="chat.jsonl", lora=lora)
    task = tasks.make_task(config, with_data=False)
    layers = [f"self_attn/{name}_proj" for name in "qkvo"] + [f"mlp/{name}_proj" for name in ("gate", "up", "down")]
    leaves = ["lora_A", "lora_B"] if lora else ["weight"]
    table = {f"layers/{layer}/{leaf}": ("matrix", (2,), (1,)) for layer in layers for leaf in leaves}
    if not lora:
        table["embed_tokens"] = TABLE
        if not task.language_model.source.architecture.tie_word_embeddings:
            table["lm_head"] = ("head", (1,), (0,))
    assert_roles(task, table)
    assert_decay_as_by_names(task)
