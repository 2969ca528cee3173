import queue
import threading

import pytest

from crossover_jax.trainer.processes import activity


@pytest.fixture
def lines(monkeypatch):
    said = queue.Queue()
    monkeypatch.setattr(activity, "say", said.put)
    return said


@pytest.mark.parametrize("is_routine", [False, True])
def test_a_long_block_is_named_while_it_runs(lines, is_routine, monkeypatch):
    monkeypatch.setattr(activity, "QUIET_SECONDS", 0)
    monkeypatch.setattr(activity, "INTERVAL", 0.01)
    with activity.busy_with("compiling", is_routine=is_routine):
        assert (lines.get(timeout=60) == "compiling ...") != is_routine
        assert lines.get(timeout=60).startswith("compiling, for ")


def test_a_short_block_is_quiet_and_leaves_no_thread(lines, monkeypatch):
    monkeypatch.setattr(activity, "QUIET_SECONDS", 600)
    threads = set(threading.enumerate())
    with pytest.raises(KeyError), activity.busy_with("compiling"):
        raise KeyError
    assert lines.empty()
    assert set(threading.enumerate()) <= threads
