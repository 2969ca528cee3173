"""Muon on pretrained weights."""

from crossover_jax.trainer.configs.keys import RATE
from crossover_jax.trainer.settings.learning_rate import DECAY
from tests.finetuning.language import tiny
from tests.trainer.core.test_muon import (
    with_defaults,
)


def test_pretrained_weights_keep_the_rate_and_the_decay_of_their_config(tmp_path):
    tiny.write("llama", tmp_path / "base")
    config = with_defaults(model=str(tmp_path / "base"), data="chat.jsonl", lora=2)
    assert (config[RATE], config[DECAY]) == (2e-4, 0)
