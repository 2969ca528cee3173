"""`ProcessGroup` with real, small processes."""

import pathlib
import signal
import subprocess
import sys

import pytest

from crossover_jax.trainer.launch import supervisor
from crossover_jax.trainer.launch.supervisor import ProcessGroup, Terminations
from tests.trainer.stand_in import wait_until

FOR_EVER = ["sleep", "100000"]
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="asks the Linux kernel")


def waiting(group, then):
    """A process that runs a line of the shell when `release` lets it."""
    return group.start(["sh", "-c", f"read -r _; {then}"], stdin=subprocess.PIPE)


def release(*processes):
    for process in processes:
        process.communicate(timeout=120)


def test_the_first_failures_are_those_that_one_poll_sees_and_the_others_have_their_grace():
    with ProcessGroup() as group:
        late, killed, fine, failing = (waiting(group, then) for then in ("exit 1", "kill -9 $$", "exit 0", "exit 3"))
        release(fine)
        assert not group.poll(grace=0)  # to end well is no failure
        release(killed, failing)
        assert not group.poll(grace=600)
        release(late)
        assert group.poll(grace=600)
    assert group.first_failures == {1: -9, 3: 3}
    assert late.returncode == 1


def test_who_outlasts_the_grace_is_killed_and_not_blamed():
    with ProcessGroup() as group:
        hanging = group.start(FOR_EVER)
        group.start(["false"])
        assert group.wait(grace=0.1, timeout=120)
        assert hanging.returncode == -signal.SIGKILL
    assert group.first_failures == {1: 1}


def test_a_timeout_kills_nobody_but_the_end_of_the_block_does():
    with ProcessGroup() as group:
        hanging = group.start(FOR_EVER)
        assert not group.wait(timeout=0.1)
        assert hanging.poll() is None
    assert hanging.returncode == -signal.SIGKILL


@on_linux
def test_frozen_processes_stand_still_and_then_go_on():
    with ProcessGroup() as group:
        process = waiting(group, "exit 7")
        group.start(["true"]).wait()
        with group.frozen():
            assert "(stopped)" in pathlib.Path(f"/proc/{process.pid}/status").read_text()
        release(process)
    assert process.returncode == 7


def test_a_command_gets_the_default_of_signals_that_python_ignores():
    with ProcessGroup() as group:
        assert group.start(["sh", "-c", "kill -PIPE $$"]).wait() == -signal.SIGPIPE


def test_of_two_signals_that_come_together_the_first_is_passed_on_and_the_second_kills(tmp_path):
    before = signal.getsignal(signal.SIGTERM)
    script = "trap 'touch told' TERM; touch ready; while :; do sleep 0.02; done"
    with Terminations() as terminations, ProcessGroup() as group:
        process = group.start(["sh", "-c", script], cwd=tmp_path)
        wait_until((tmp_path / "ready").exists)
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        terminations.pass_on([group])
        wait_until((tmp_path / "told").exists)
        terminations.pass_on([group])
        assert process.wait(timeout=120) == -signal.SIGKILL
    assert signal.getsignal(signal.SIGTERM) == before


def test_it_needs_the_standard_library_only():
    subprocess.run([sys.executable, "-I", "-S", supervisor.__file__], check=True)
