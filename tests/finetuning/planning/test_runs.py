"""Whether runs of language models are admitted."""

import jax
import pytest

from benchmarks.which_gpu import Case, config_of, write_model
from crossover_jax import trainer
from crossover_jax.trainer.hardware.gpus import GIB
from tests.trainer.planning.test_runs import (
    MIB,
    set_pool,  # noqa: F401  # a fixture
)


def test_8b_in_full_on_one_device_is_refused_before_its_weights_are_looked_for(set_pool, tmp_path):
    set_pool(71 * GIB)
    config = config_of(Case("8B", "full", ""), tmp_path)  # its folder has no weights
    with pytest.raises(ValueError, match=r"(?s)state alone need 89.7 GiB per device.*--lora=16"):
        trainer.train(config, tmp_path / "run", devices=jax.devices()[:1])


@pytest.mark.slow
def test_so_are_rows_whose_activations_are_too_large(set_pool, tmp_path):
    set_pool(2 * MIB)
    config = config_of(Case("1B", "full", "", sequence=512), tmp_path)
    write_model(
        tmp_path / "1B",
        "1B",
        num_hidden_layers=1,
        hidden_size=64,
        num_attention_heads=8,
        intermediate_size=64,
        vocab_size=260,
    )
    with pytest.raises(ValueError, match=r"^this run does not fit: the step needs"):
        trainer.train(config, tmp_path / "run", devices=jax.devices()[:1])
