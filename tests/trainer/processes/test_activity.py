import queue
import subprocess
import sys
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


def test_a_line_is_written_while_tensorflow_datasets_makes_all_imports_lazy():
    """As it does, for all threads, while it is imported. In a new process, where no progress bar has been made yet."""
    program = """
import time
from etils import epy
from tqdm import tqdm
from crossover_jax.trainer.processes import activity

said = []
activity.QUIET_SECONDS, activity.say = 0.1, said.append
with activity.busy_with("importing"), epy.lazy_imports():
    for _ in range(200):
        time.sleep(0 if said else 0.05)
tqdm(disable=True)  # it would wait for ever for a lock that a failed thread has kept
print(said)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=300)
    assert done.stdout == "['importing ...']\n", done.stderr
