"""BatchNorm in a user's task is recalibrated. The oracle is numpy's mean and variance of each layer's input."""

import flax.linen as nn
import jax
import numpy as np
import pytest
from flax import nnx

from crossover_jax import trainer
from crossover_jax.trainer.tasks import batch_norm
from tests.released.make import by_plain_orbax
from tests.trainer.run.small import train, warnings_in

X = np.random.default_rng(0).normal(50, 20, (256, 8)).astype(np.float32)


def test_an_export_has_the_statistics_of_the_data_unless_it_lacks_the_task(tmp_path, capsys):
    data = (X, (X - 50) / 40)
    task = trainer.nnx_task(
        lambda rngs: nnx.BatchNorm(8, rngs=rngs),
        lambda model, batch: (model(batch[0]) - batch[1]) ** 2,
        train_data=data,
        eval_data=data,
    )
    _, rows = train(tmp_path / "run", task)
    figures = trainer.export(tmp_path / "run", tmp_path / "model", task=task)
    arrays = by_plain_orbax(tmp_path / "model/model")
    np.testing.assert_allclose(arrays["model_state/mean"], X.mean(0), rtol=1e-4)
    np.testing.assert_allclose(arrays["model_state/var"], X.var(0), rtol=1e-4)
    assert figures.loss < 0.01 * rows[-1]["eval/mean/loss"]
    capsys.readouterr()
    assert trainer.export(tmp_path / "run", tmp_path / "bare").loss == rows[-1]["eval/mean/loss"]
    assert "needs the task" in warnings_in(capsys)[0]


@pytest.mark.parametrize("evaluate", [True, False])
def test_statistics_that_score_worse_are_not_exported(evaluate, tmp_path, capsys):
    """The held-out inputs are nearer to the running statistics, which lag, than to those of the training data."""
    task = trainer.nnx_task(
        lambda rngs: nnx.BatchNorm(8, rngs=rngs), lambda model, x: model(x) ** 2, train_data=X, eval_data=X / 10
    )
    state, rows = train(tmp_path / "run", task, rate=1e-4)
    figures = trainer.export(tmp_path / "run", tmp_path / "model", task=task, evaluate=evaluate)
    arrays = by_plain_orbax(tmp_path / "model/model")
    np.testing.assert_array_equal(arrays["model_state/mean"], state.model_state["mean"][0])
    assert figures.loss == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-5)
    assert "statistics were not kept" in (tmp_path / "model/README.md").read_text()


def test_each_batch_of_a_recalibration_has_its_own_dropout(tmp_path):
    def make_model(rngs):
        return nnx.Sequential(nnx.Dropout(0.5, broadcast_dims=(0,), rngs=rngs), nnx.BatchNorm(8, rngs=rngs))

    task = trainer.nnx_task(make_model, lambda model, x: model(x) ** 2, train_data=X, eval_data=X)
    train(tmp_path / "run", task, rate=1e-4, batch_size=2, epochs=0.02)
    trainer.export(tmp_path / "run", tmp_path / "model", task=task)
    mean = by_plain_orbax(tmp_path / "model/model")["model_state/layers/1/mean"]
    np.testing.assert_allclose(mean, X.mean(0), rtol=0.3)  # with one mask for all, 0 or twice that


@pytest.mark.parametrize("momentum", [0.0, 0.9, 0.999])
def test_frozen_layers_and_other_state_stay(momentum):
    model = nn.Sequential([nn.BatchNorm(True), nn.BatchNorm(False, momentum=momentum)])
    variables = model.init(jax.random.key(0), X)

    def forward(state, batch):
        _, changed = model.apply(variables | {"batch_stats": state["batch_stats"]}, batch, mutable="batch_stats")
        return changed | {"calls": state["calls"] + 1}

    before = {"batch_stats": variables["batch_stats"], "calls": np.float32(3)}
    state = batch_norm.recalibrate(forward, before, iter(X.reshape(4, 64, 8)))
    assert state["calls"] == 3
    np.testing.assert_array_equal(state["batch_stats"]["layers_0"]["var"], 1)
    np.testing.assert_allclose(state["batch_stats"]["layers_1"]["mean"], X.mean(0), rtol=1e-3)
    np.testing.assert_allclose(state["batch_stats"]["layers_1"]["var"], X.var(0), rtol=1e-3)


@pytest.mark.parametrize("update", [jax.numpy.add, jax.numpy.maximum, jax.numpy.minimum])
def test_what_is_no_running_average_is_not_touched(update):
    def forward(state, batch):
        return {"mean": update(state["mean"], batch.mean(0)), "var": update(state["var"], batch.var(0))}

    state = {"mean": np.full(8, 100, np.float32), "var": np.full(8, 100, np.float32)}
    assert batch_norm.recalibrate(forward, state, iter([X])) is None
