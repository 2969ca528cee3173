"""A run with `--link` warns once of steps that are much slower than predicted. All times are given."""

import itertools
import types

import numpy as np
import pytest

from crossover_jax.costs import plan
from crossover_jax.trainer import load_config
from crossover_jax.trainer.core import slow_steps
from crossover_jax.trainer.settings import link
from tests.trainer.run import small

LINK = plan.Link(rate=1e6, latency=0.0)
EVERY_STEP = [[3e6]] * 40
EVERY_FIFTH = [[0.0], [0.0], [0.0], [0.0], [60e6]] * 8


def make_watch(*, overlaps, link=LINK, **keys):
    return slow_steps.SlowStepWatch(load_config(num_workers=8, link="8mbit", **keys), 4.0, link, overlaps=overlaps)


@pytest.mark.parametrize(
    ("options", "sent", "seconds", "expected"),
    [
        ({"overlaps": True}, EVERY_STEP, [7.0] * 40, "takes 7 s, but --link=8mbit predicted 4 s"),
        ({"overlaps": False}, EVERY_STEP, [7.0] * 40, None),
        ({"overlaps": True}, EVERY_STEP, [90.0] * 9 + [4.2] * 31, None),
        ({"overlaps": False}, EVERY_FIFTH, [4, 4, 4, 4, 64] * 8, None),
        ({"overlaps": False}, EVERY_FIFTH, [4, 4, 4, 4, 184] * 8, "takes 40 s, but --link=8mbit predicted 16 s"),
        ({"overlaps": False}, [[3e6] * 5] * 8, [35.0] * 8, None),  # periods of five steps
        ({"overlaps": False, "link": plan.Link(1e6, 9.0), "algorithm": "allreduce"}, EVERY_STEP, [40] * 40, None),
    ],
)
def test_only_steps_that_stay_slow_are_reported(options, sent, seconds, expected, capsys):
    watch = make_watch(**options)
    for duration, num_bytes in zip(seconds, sent, strict=True):
        if watch.is_timing:
            watch.record(duration, np.array(num_bytes))
    assert not watch.is_timing
    warnings = small.warnings_in(capsys)
    assert len(warnings) == (expected is not None)
    for warning in warnings:
        assert all(words in warning for words in (expected, "doctor --workers=8", "--link=auto"))
        assert ("--config.overlap=False" in warning) == options["overlaps"]


def test_the_wait_for_the_devices_counts_and_that_for_data_or_peers_does_not(monkeypatch, capsys):
    elapsed = []
    monkeypatch.setattr(slow_steps, "time", types.SimpleNamespace(perf_counter=lambda: sum(elapsed)))
    monkeypatch.setattr(slow_steps.processes, "barrier", lambda: elapsed.append(100))
    batch = types.SimpleNamespace(block_until_ready=lambda: elapsed.append(100))
    state = types.SimpleNamespace(block_until_ready=lambda: elapsed.append(7))
    watch = make_watch(overlaps=True)
    for _ in range(13):
        watch.time_steps(lambda batch: state, (batch,), np.array([3e6]))
    assert sum(elapsed) == 13 * 207
    assert "a step takes 7 s" in capsys.readouterr().out


def test_a_run_warns_once(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(link, "measure", lambda *_: (24, 4.0))
    monkeypatch.setattr(slow_steps, "time", types.SimpleNamespace(perf_counter=itertools.count(step=7).__next__))
    small.train(tmp_path, devices=2, num_workers=2, link="1gbit", epochs=4.0)
    assert capsys.readouterr().out.count("a step takes 7 s, but --link=1gbit predicted 4 s") == 1
