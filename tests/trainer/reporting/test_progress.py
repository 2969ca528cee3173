"""What a run prints while it trains: a bar on a terminal, a line per minute elsewhere; and profiles of some steps."""

import io
import logging
import os
import pathlib
import subprocess
import sys

import jax
import pytest

from crossover_jax.trainer import load_config, train
from crossover_jax.trainer.processes.log import LOG
from crossover_jax.trainer.reporting import profiling, progress
from tests.trainer import line

ROOT = pathlib.Path(__file__).parents[3]


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def lines(monkeypatch):
    """What the process's own log receives."""
    found = []
    handler = logging.Handler()
    handler.emit = lambda record: found.append(record.getMessage())
    monkeypatch.setattr(LOG, "handlers", [handler])
    return found


def run_for_three_minutes(monkeypatch, stderr):
    """Start at step 300 of 1000 and take 200 more: first two per second, then one every two seconds."""
    now = [0.0]
    monkeypatch.setattr(progress.time, "perf_counter", lambda: now[0])
    monkeypatch.setattr(sys, "stderr", stderr)
    shown = progress.Progress(300, 1000, shown=True)
    for i in range(200):
        now[0] += 0.5 if i < 120 else 2.0
        shown.tick(1)
        if i == 60:
            shown.show({"loss": "0.345"})
    shown.close()


TOLD = [
    "step 310 of 1000, 31 %, 2 steps/s, 05:45 left",
    "step 423 of 1000, 42 %, 1.85 steps/s, 05:11 left, loss 0.345",
    "step 453 of 1000, 45 %, 0.5 steps/s, 18:14 left, loss 0.345",
    "step 483 of 1000, 48 %, 0.5 steps/s, 17:14 left, loss 0.345",
]


def test_where_there_is_no_terminal_a_line_is_printed_each_minute_and_no_bar(monkeypatch, capsys, lines):
    stderr = io.StringIO()
    run_for_three_minutes(monkeypatch, stderr)
    assert stderr.getvalue() == ""
    assert capsys.readouterr().out.splitlines() == TOLD
    assert lines == TOLD


def test_a_terminal_has_a_bar_with_the_time_that_is_left_and_the_log_file_the_lines(monkeypatch, capsys, lines):
    stderr = Terminal()
    run_for_three_minutes(monkeypatch, stderr)
    assert "| 300/1000 [" in stderr.getvalue()
    assert "<" in stderr.getvalue()  # between the time that has passed and the time left
    assert capsys.readouterr().out == ""
    assert lines == TOLD


def test_an_island_whose_clock_stands_still_or_passes_the_end_tells_nothing_false(monkeypatch, lines):
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    shown = progress.Progress(0, 10, shown=True)
    for steps in (0, 12, 1):
        shown.tick(steps)
    shown.close()
    assert [text.split(",")[0] for text in lines] == ["step 10 of 10"]


def test_a_terminal_that_tells_no_size_has_a_bar_too(monkeypatch):
    ours, theirs = os.openpty()
    with open(theirs, "w") as terminal, open(ours, "rb", buffering=0) as screen:
        monkeypatch.setattr(sys, "stderr", terminal)
        progress.Progress(3, 10, shown=True).close()
        assert b"| 3/10 [" in screen.read(4096)


def test_other_processes_tell_nothing(monkeypatch, capsys, lines):
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    shown = progress.Progress(0, 10, shown=False)
    shown.tick(1)
    shown.close()
    assert capsys.readouterr() == ("", "")
    assert lines == []


def profiled_run(folder):
    keys = {"algorithm": "allreduce", "num_workers": 2, "batch_size": 8, "steps": 18, "simulate": "yes"}
    config = load_config(task=line.make_task, **keys, eval_every=10.0, checkpoint={"every": None})
    train.train(config, folder, profile=True)
    (path,) = (folder / "profile").rglob("*.xplane.pb")
    profile = jax.profiler.ProfileData.from_file(str(path))  # must live as long as what is read from it
    events = [event for plane in profile.planes for row in plane.lines for event in row.events]
    print(sorted(v for event in events if event.name == "train" for name, v in event.stats if name == "step_num"))


def profiled_loop(folder):
    recording = profiling.Profile(folder, 100, is_wanted=True)
    for step in (109, 110, 111):
        with recording.trace_step(step):
            result = jax.numpy.zeros(3) + step
        recording.end(step, result)
        assert not (folder / "profile").exists()
    recording.close()
    recording.close()


@pytest.mark.usefixtures("compiled_alike")
def test_a_profile_has_steps_10_to_15_and_a_run_that_ends_before_leaves_what_there_is(tmp_path):
    """In a process of its own: if another test has loaded libtpu, the profiler ends the process (jaxlib 0.10.2)."""
    code = """
import pathlib, sys
from tests.trainer.reporting.test_progress import profiled_loop, profiled_run
profiled_loop(pathlib.Path(sys.argv[1], "short"))
profiled_run(pathlib.Path(sys.argv[1], "whole"))
"""
    env = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    done = subprocess.run([sys.executable, "-c", code, tmp_path], cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    assert done.stdout.splitlines()[-1] == str([*range(10, 16)])
    assert f"profile of steps from 10 on in {tmp_path / 'whole/profile'}" in done.stdout
    assert done.stdout.count("profile of steps from 110 on") == 1
    assert len(list((tmp_path / "short/profile").rglob("*.xplane.pb"))) == 1
