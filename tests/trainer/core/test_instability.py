"""On a quadratic, the trainer's overlapped gossip ends at the optimum or fails."""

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


def train(folder, learning_rate, momentum):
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
    )
    return trainer.train(config, folder)


def test_alternating_updates_that_converge_give_no_warning(tmp_path, capsys):
    state, rows = train(tmp_path, 1.7, momentum=0.0)
    np.testing.assert_allclose(state.params["w"].mean(0), POINTS.mean(0), atol=1e-4)
    assert rows[-1]["update_correlation"] < -0.5
    assert "WARNING" not in capsys.readouterr().out


def test_a_rate_that_only_allreduce_takes_is_warned_of_once_and_fails_the_run(tmp_path, capsys):
    with pytest.raises(trainer.Diverged, match="at the end of the run, the workers oscillate"):
        train(tmp_path, 3.2, momentum=0.9)  # AllReduce's limit is 3.8
    assert read_rows(tmp_path, 80)[-1]["train/loss"] > POINTS.var(0).sum()  # twice the optimum's
    assert capsys.readouterr().out.count("the workers oscillate") == 1


def test_workers_that_have_calmed_down_fail_no_run():
    watch = InstabilityWatch(5.0, lowest_loss=1.0)
    watch.check({"step": 20, "train/loss": 3.0}, AheadState((), (), jnp.full(8, -0.9)))
    with pytest.raises(trainer.Diverged):
        watch.require_recovery()
    watch.check({"step": 40, "train/loss": 1.0}, AheadState((), (), jnp.full(8, -0.9)))
    watch.require_recovery()


@pytest.mark.parametrize(("own", "averaged", "warns"), [(2.1, 2.0, False), (3.0, 2.0, True), (0.003, 0.001, False)])
def test_drift_is_warned_of_where_it_costs_loss(own, averaged, warns, capsys):
    row = {"step": 20, "train/loss": own, "eval/workers/loss": own, "eval/mean/loss": averaged}
    InstabilityWatch(5.0).check(row, AheadState((), (), jnp.full(8, 0.9)))
    assert ("drift apart" in capsys.readouterr().out) == warns
