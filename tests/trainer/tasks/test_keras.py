"""Keras loads the export of the example, and computes the trainer's loss for it."""

import pathlib
import runpy

import jax
import numpy as np
import pytest

from crossover_jax import trainer

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples" / "tasks" / "keras_task.py"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:keras")
def test_keras_agrees_with_the_trainer(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    keras = pytest.importorskip("keras", reason="needs the extra `ecosystem`")
    task = runpy.run_path(str(EXAMPLE))["make_task"]()
    with jax.numpy_rank_promotion("allow"):
        config = trainer.load_config(task=f"{EXAMPLE}:make_task", num_workers=2, steps=100)
        _, rows = trainer.train(config, tmp_path / "run", devices=jax.devices()[:4])
        trainer.export(tmp_path / "run", tmp_path / "out")
        model = keras.saving.load_model(tmp_path / "out" / "model.keras")
        model.compile(loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        assert model.evaluate(*task.eval_data, verbose=0) == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-4)
        noisy = jax.jit(lambda key: task.loss(task.pretrained, task.eval_data, key=key, train=True).value)
        assert not np.array_equal(noisy(jax.random.key(0)), noisy(jax.random.key(1)))
    assert rows[-1]["eval/mean/accuracy"] > 0.9
