"""Checkpoints follow a clock that the tests move themselves."""

import functools

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, loop, processes
from crossover_jax.trainer.checkpoints.timing import SaveTimer
from tests.trainer.run.small import train
from tests.trainer.run.test_verdict import overshooting_task


@pytest.mark.parametrize(("step_seconds", "save_seconds"), [(0.25, 1), (72, 1), (1000, 1), (2, 300)])
def test_saves_are_ten_minutes_or_ten_saves_apart_with_few_messages(step_seconds, save_seconds, monkeypatch):
    messages, saves, now = [], [], 0
    monkeypatch.setattr(processes, "fetch", lambda calls: messages.append(calls) or calls)
    timer = SaveTimer(600, lambda: now)
    while len(saves) < 4:
        if timer.is_due(save_seconds):
            saves.append(now)
            timer.restart()
        now += step_seconds  # afterwards, since the first step is only dispatched
    steps = np.ceil(max(600, 10 * save_seconds) / step_seconds)
    assert np.diff([0, *saves]).tolist() == [steps * step_seconds] * 4
    assert len(messages) < 4 * 50


@pytest.mark.parametrize(
    ("keys", "expected"),
    [({}, [0, 3, 6, 8]), ({"checkpoint__minutes": 20.0}, [0, 5, 8]), ({"checkpoint__every": 100}, [0, 8])],
)
def test_a_run_saves_by_time_unless_it_is_given_steps(keys, expected, tmp_path, monkeypatch):
    steps = []
    monkeypatch.setattr(loop, "SaveTimer", functools.partial(SaveTimer, now=lambda: 240 * len(steps)))
    train(tmp_path, on_step=steps.append, checkpoint__keep=9, **keys)
    assert checkpoints.steps(tmp_path) == expected


@pytest.mark.parametrize(
    ("keys", "expected"),
    [({}, [0, 2, 24]), ({"checkpoint__every": 100}, None), ({"early_stopping": 20}, None)],
    ids=["by time", "by steps", "early stopping"],
)
def test_slow_saves_of_best_models_are_left_out_and_named(keys, expected, tmp_path, monkeypatch, capsys):
    finish = checkpoints.Checkpoints._finish
    monkeypatch.setattr(checkpoints.Checkpoints, "_finish", lambda *args: finish(*args)._replace(seconds=40.0))
    monkeypatch.setattr(loop, "SaveTimer", functools.partial(SaveTimer, now=lambda: 0.0))
    _, rows = train(tmp_path / "run", overshooting_task(), epochs=12.0, eval_every=1.0, checkpoint__keep=20, **keys)
    best = min(rows, key=lambda row: row["eval/mean/loss"])["step"]
    assert checkpoints.steps(tmp_path / "run") == (expected or [*range(0, best + 1, 2), 24])
    assert (f"step {best} was not saved" in capsys.readouterr().out) == bool(expected)
    trainer.export(tmp_path / "run", tmp_path / "model", step="best")
    assert (f"Step {best} was better" in capsys.readouterr().out) == bool(expected)


def test_extra_saves_take_a_tenth_of_a_long_run():
    now = saving = 0
    timer = SaveTimer(600, lambda: now)
    while (now := now + 60) < 36_000:
        saving += 30 * timer.allows_extra_save(saving)
    assert saving == pytest.approx(3600, abs=30)


def test_a_resume_does_not_name_what_a_new_run_would_take_too(tmp_path, capsys):
    for _ in range(2):
        train(tmp_path)
    assert "keeping what" not in capsys.readouterr().out
