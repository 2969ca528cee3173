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
    assert "needs `task=`" in warnings_in(capsys)[0]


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
