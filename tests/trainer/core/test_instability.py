"""On a quadratic, the trainer's overlapped gossip ends at the optimum or fails."""

import contextlib

import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.algorithms.sending_ahead import AheadState
from crossover_jax.trainer.core.instability import InstabilityWatch
from crossover_jax.trainer.files.workdir import read_rows

POINTS = 1 + np.random.default_rng(0).normal(size=(512, 56)).astype(np.float32)


def make_task():
    return trainer.Task(
        init=lambda key: {"w": jnp.zeros(56)},
        loss=lambda variables, batch, **_: jnp.square(variables.params["w"][None] - batch["x"]).sum(-1) / 2,
        train_data={"x": POINTS},
        eval_data={"x": POINTS},
    )


def train(folder, learning_rate, momentum, **keys):
    config = trainer.load_config(
        task=f"{__file__}:make_task",
        algorithm="crossover_overlap",
        num_workers=8,
        simulate="yes",
        batch_size=512,
        steps=80,
        eval_every=100.0,
        optimizer="sgd",
        sgd={"momentum": momentum, "nesterov": False, "weight_decay": 0.0},
        clip_norm=None,
        schedule={"learning_rate": learning_rate, "warmup": 0.0, "cosine": {"end": 1.0}},
        checkpoint={"every": None},
        **keys,
    )
    return trainer.train(config, folder)


def test_alternating_updates_that_converge_give_no_warning(tmp_path, capsys):
    state, rows = train(tmp_path, 1.7, momentum=0.0)
    np.testing.assert_allclose(state.params["w"].mean(0), POINTS.mean(0), atol=1e-4)
    assert rows[-1]["update_correlation"] < -0.5
    assert "WARNING" not in capsys.readouterr().out


def test_a_rate_that_only_allreduce_takes_is_warned_of_once_and_fails_the_run(tmp_path, capsys):
    with pytest.raises(trainer.Diverged, match="at the end of the run, the workers oscillate"):
        train(tmp_path, 3.2, momentum=0.9, mean_rank=0)  # AllReduce's limit is 3.8; pure gossip is not damped
    assert read_rows(tmp_path, 80)[-1]["train/loss"] > POINTS.var(0).sum()  # twice the optimum's
    assert capsys.readouterr().out.count("the workers oscillate") == 1


def test_the_default_damps_momentum_at_that_rate(tmp_path):
    state, _ = train(tmp_path, 3.2, momentum=0.9)
    np.testing.assert_allclose(state.params["w"].mean(0), POINTS.mean(0), atol=0.2)
    alone = 3.2 * 1.9 / (0.1 * (3.8 - 3.2)) * POINTS.var(0).mean() / 64  # the variance of a worker without peers
    assert np.var(state.params["w"], axis=0).mean() < alone


def test_plain_sgd_that_has_converged_on_noisy_labels_fails_no_run(tmp_path, capsys):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((8192, 4), np.float32)
    y = np.float32(x.sum(1) + rng.standard_t(3, size=8192) / 2)
    task = trainer.Task(
        init=lambda key: {"w": jnp.full(4, 0.5)},
        loss=lambda variables, batch, **_: (batch[0] @ variables.params["w"] - batch[1]) ** 2,
        train_data=(x[:6144], y[:6144]),
        eval_data=(x[6144:], y[6144:]),
    )
    keys = {"algorithm": "crossover_overlap", "num_workers": 2, "simulate": "yes", "batch_size": 64, "steps": 600}
    keys |= {"optimizer": "sgd", "sgd.momentum": 0.0, "schedule": {"learning_rate": 0.3, "decay": "constant"}}
    state, rows = trainer.train(trainer.load_config(task=task, **keys, checkpoint={"every": None}), tmp_path)
    np.testing.assert_allclose(state.params["w"].mean(0), np.linalg.lstsq(x, y)[0], atol=0.3)
    assert rows[-1]["update_correlation"] < -0.2
    assert max(row["train/loss"] for row in rows[-10:]) > 1.25 * min(row["train/loss"] for row in rows)
    assert "oscillate" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("correlation", "train_loss", "own", "averaged", "fails"),
    [
        pytest.param(-0.9, 3.0, 3.0, 1.0, True, id="workers oscillate around a quiet mean"),
        pytest.param(-0.9, 3.0, 3.0, 3.0, True, id="the mean oscillates"),
        pytest.param(0.9, 4.0, 4.0, 2.0, True, id="drift has spoilt the mean"),
        pytest.param(-0.9, 1.0, 1.0, 1.0, False, id="calmed down"),
        pytest.param(-0.9, 3.0, 1.0, 1.0, False, id="a hard batch"),
        pytest.param(-0.9, 0.5, 2.0, 2.0, False, id="overfitting without momentum"),
        pytest.param(0.9, 1.5, 2.0, 1.0, False, id="unlike data"),
    ],
)
def test_only_an_instability_at_the_end_fails_a_run(correlation, train_loss, own, averaged, fails):
    watch = InstabilityWatch(5.0, best=(1.0, 1.0))
    for step, losses in ((20, (9.0, 9.0, 9.0)), (40, (train_loss, own, averaged))):
        row = dict(zip(("train/loss", "eval/workers/loss", "eval/mean/loss"), losses, strict=True))
        watch.check(row | {"step": step}, AheadState((), (), jnp.full(8, correlation)))
    with pytest.raises(trainer.Diverged) if fails else contextlib.nullcontext():
        watch.require_recovery()


@pytest.mark.parametrize(("own", "averaged", "warns"), [(2.1, 2.0, False), (3.0, 2.0, True), (0.003, 0.001, False)])
def test_drift_is_warned_of_where_it_costs_loss(own, averaged, warns, capsys):
    row = {"step": 20, "train/loss": own, "eval/workers/loss": own, "eval/mean/loss": averaged}
    InstabilityWatch(5.0).check(row, AheadState((), (), jnp.full(8, 0.9)))
    assert ("drift apart" in capsys.readouterr().out) == warns
