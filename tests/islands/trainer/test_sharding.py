"""An island shards its state as planned."""

import json

import jax
import pytest

from crossover_jax import trainer
from crossover_jax.islands.trainer import preflight
from crossover_jax.islands.trainer.planning.layout import fill_island_sizes
from tests.trainer.configs.test_config_files import in_an_empty_folder  # noqa: F401  # a fixture
from tests.trainer.planning.test_runs import (
    MIB,
    linear_config,
    set_pool,  # noqa: F401  # a fixture
)
from tests.trainer.settings.resolving import parse_command as parsed


@pytest.mark.slow
def test_an_island_shards_as_the_preflight_does(set_pool, tmp_path):
    set_pool(40 * MIB)  # its messages take 4
    devices = jax.devices()[:4]
    state, _ = trainer.train_island(
        linear_config(num_workers=1),
        tmp_path / "a",
        name="a",
        roster=tmp_path / "roster",
        found=True,
        plain_text=True,
        bind="127.0.0.1:0",
        patience=1.0,
        devices=devices,
    )
    assert state.params["w"].addressable_shards[0].data.nbytes == MIB
    recorded = json.loads((tmp_path / "a" / "config.json").read_text())
    assert preflight.preflight(linear_config(num_workers=1), devices)["layout"].items() <= recorded.items()


def test_an_island_evaluates_on_its_own_devices():
    config = fill_island_sizes(parsed("--config=finetune"), num_devices=4)
    assert (config.num_workers, config.batch_size, config.eval_batch_size) == (2, 16, 8)
