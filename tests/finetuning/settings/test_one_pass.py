"""A language task takes a config."""

import pathlib

from crossover_jax.trainer import language_task, load_config
from tests.trainer.settings.resolving import ONE_DEVICE, settle
from tests.trainer.settings.test_one_pass import (
    _with_a_step_of_one_second,  # noqa: F401  # a fixture
)


def test_a_language_task_takes_a_config_as_the_trainer_would(tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    pathlib.Path("book.txt").write_text("\n".join(map(str, range(3000))))
    config = load_config(model="decoder", data="book.txt")  # its preset names a split that this file lacks
    assert language_task(config).eval_data.digest == settle(config, ONE_DEVICE).task.eval_data.digest
