"""A run whose epoch is long shows how it is doing before that ends."""

import collections

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.core.early_evaluations import EarlyEvaluations
from crossover_jax.trainer.reporting import progress
from tests.trainer.helpers import assert_same_bits

X = np.random.default_rng(0).normal(size=(2048, 4)).astype(np.float32)
TASK = trainer.Task(
    init=lambda key: np.zeros(4, np.float32),
    loss=lambda variables, x, key, train: (x @ variables.params - x.sum(1)) ** 2,
    train_data=X[64:],
    eval_data=X[:64],
)


def simulate(*, step_seconds, evaluation_seconds, evaluation_bytes, num_steps=20_000):
    """Return the times of the evaluations, and the totals, of a run whose steps each send one byte."""
    seconds, sent, times = collections.Counter(), collections.Counter(), []
    early = EarlyEvaluations(np.inf, 20, has_evaluated=False, now=seconds.total)
    for step in range(1, num_steps + 1):
        seconds["training"] += step_seconds
        sent["exchange"] += 1
        if early.is_due(step, step - 1, seconds, sent, None):
            times.append(seconds.total())
            seconds["evaluation"] += evaluation_seconds
            sent["evaluation"] += evaluation_bytes
            early.restart()
    return times, seconds, sent


@pytest.mark.parametrize("step_seconds", [1, 50])
@pytest.mark.parametrize(("evaluation_seconds", "evaluation_bytes"), [(1, 1), (300, 1), (1, 300)])
def test_the_first_comes_within_minutes_and_later_ones_take_a_twentieth(
    step_seconds, evaluation_seconds, evaluation_bytes
):
    times, seconds, sent = simulate(
        step_seconds=step_seconds, evaluation_seconds=evaluation_seconds, evaluation_bytes=evaluation_bytes
    )
    assert 120 <= times[0] <= 240
    assert len(times) >= 4
    assert min(np.diff(times)) >= 600
    assert (len(times) - 1) * evaluation_seconds <= seconds["training"] / 20
    assert (len(times) - 1) * evaluation_bytes <= sent["exchange"] / 20


def test_step_100_is_evaluated_without_changing_a_bit_and_the_screen_has_the_current_loss(
    tmp_path, monkeypatch, capsys
):
    keys = {"task": TASK, "num_workers": 2, "simulate": "yes", "steps": 120, "batch_size": 8, "algorithm": "crossover"}
    keys |= {"optimizer": "sgd", "schedule.learning_rate": 0.002, "checkpoint.every": None}
    expected, each_step = trainer.train(trainer.load_config(**keys, eval_every=1.0, log_every=1), tmp_path / "given")
    assert [row["step"] for row in each_step if "eval/mean/loss" in row] == [120]
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    capsys.readouterr()
    state, rows = trainer.train(trainer.load_config(**keys), tmp_path / "default")
    assert [row["step"] for row in rows if "eval/mean/loss" in row] == [100, 120]
    assert_same_bits(state, expected)
    (line,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("step 39 of 120"))
    assert f"loss {each_step[38]['train/loss']:.3f}" in line


def test_every_row_of_the_default_gossip_estimates_the_distance_that_an_evaluation_measures(tmp_path):
    keys = {"task": TASK, "num_workers": 4, "simulate": "yes", "steps": 60, "batch_size": 8, "log_every": 5}
    keys |= {"algorithm": "crossover_overlap", "eval_every": 40 / len(X), "checkpoint.every": None}
    _, rows = trainer.train(trainer.load_config(**keys, schedule={"decay": "constant"}), tmp_path)
    assert all("consensus_distance_estimate" in row for row in rows)
    ratios = [row["consensus_distance_estimate"] / row["consensus_distance"] for row in rows if "eval/mean/loss" in row]
    assert 0.5 < np.median(ratios) < 2
