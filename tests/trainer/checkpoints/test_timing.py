"""Checkpoints follow a clock that the tests move themselves."""

import functools

import numpy as np
import pytest

from crossover_jax.trainer import checkpoints, loop, processes
from crossover_jax.trainer.checkpoints.timing import SaveTimer
from tests.trainer.run.small import train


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
