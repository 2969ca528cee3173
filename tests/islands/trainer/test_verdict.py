"""An island judges its results."""

import re

import jax

from crossover_jax import trainer
from crossover_jax.islands.trainer import report
from tests.trainer.run.test_verdict import overshooting_task


def test_an_island_ends_with_a_verdict_too(tmp_path, capsys):
    config = trainer.load_config(task=overshooting_task(), num_workers=1, steps=2, schedule={"learning_rate": 1e-7})
    trainer.train_island(
        config, tmp_path, name="a", found=True, plain_text=True, patience=1.0, devices=jax.devices()[:1]
    )
    assert re.search(r"before training +0.3600\n.*WARNING: the model did not improve", capsys.readouterr().out, re.S)
    assert "did not improve" in report.page([report.read_run(tmp_path, "run")])
