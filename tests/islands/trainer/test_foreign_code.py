"""Islands run no code that a stored run names."""

import jax
import pytest

from crossover_jax import trainer
from crossover_jax.islands.trainer.preflight import preflight
from tests.trainer.run.test_foreign_code import (
    load_foreign_config,
    plant,  # noqa: F401  # a fixture
)


@pytest.mark.parametrize("key", ["algorithm", "optimizer"])
def test_an_island_refuses_a_run_s_code_without_running_it(key, plant):
    config = load_foreign_config(key, plant)
    with pytest.raises(ValueError, match="island"):
        preflight(config, jax.devices()[:1])
    with pytest.raises(ValueError, match="island"):
        trainer.train_island(config, "new", name="a", roster="roster", plain_text=True, bind="127.0.0.1:0")
