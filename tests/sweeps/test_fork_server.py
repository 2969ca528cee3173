"""Instances of a fork server, against those of `python -m`."""

import os
import signal
import subprocess
import sys
import time
import types

import pytest

from crossover_jax.sweeps import fork_server, runner
from crossover_jax.sweeps.fork_server import ForkServer, Program

PROGRAM = """
import atexit, os, signal, sys, time
import numpy as np

atexit.register(print, "at exit")
print(__name__, sys.argv, os.environ["SLOT"], flush=True)
if "modules" in sys.argv:
    print("colorsys" in sys.modules, "multiprocessing.reduction" in sys.modules)
if "draw" in sys.argv:
    print(np.random.rand())
if "sleep" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(75))
    print("sleeps", flush=True)
    time.sleep(60)
if "orphan" in sys.argv:
    os.kill(os.getppid(), signal.SIGKILL)
    time.sleep(0.2)
if "fail" in sys.argv:
    sys.exit("error: it has failed")
"""


@pytest.fixture
def environment(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    return os.environ | {"PYTHONPATH": str(tmp_path), "SLOT": "3"}


@pytest.fixture(params=["linux", "darwin"])
def server(request, environment, monkeypatch):
    monkeypatch.setattr(fork_server, "sys", types.SimpleNamespace(platform=request.param, executable=sys.executable))
    server = ForkServer(Program("program", ["first"], ["numpy.random", "colorsys", "not_installed"]), environment)
    yield server
    server.close()


def run(server, log, *arguments):
    with open(log, "w") as output:
        server.start(arguments, output)
    return server.wait(), log.read_text()


def test_instances_print_and_end_as_python_does(server, environment, tmp_path):
    for word in ("succeed", "fail", "succeed"):
        command = [sys.executable, "-m", "program", "first", word]
        plain = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert run(server, tmp_path / "log", word) == (plain.returncode, plain.stdout)


def test_an_instance_is_a_fork_except_on_macos(server, tmp_path):
    is_fork = fork_server.sys.platform != "darwin"
    assert f"{is_fork} {is_fork}" in run(server, tmp_path / "log", "modules")[1]


def test_instances_draw_other_numbers_without_a_seed(server, tmp_path):
    assert run(server, tmp_path / "log", "draw") != run(server, tmp_path / "log", "draw")


def test_an_instance_hears_of_its_termination(server, tmp_path):
    with open(tmp_path / "log", "w") as output:
        server.start(["sleep"], output)
    while "sleeps" not in (tmp_path / "log").read_text():
        assert server.wait(timeout=0) is None
        time.sleep(0.01)
    server.terminate()
    assert server.wait() == 75


def test_a_killed_server_is_replaced_once_its_instance_has_ended(server, tmp_path):
    code, printed = run(server, tmp_path / "log", "orphan")
    assert code == -signal.SIGKILL
    assert printed.endswith("at exit\n")
    assert run(server, tmp_path / "log")[0] == 0


@pytest.mark.slow
def test_what_cells_preload_does_not_start_jax():
    imports = "; ".join(f"import {name}" for name in runner.TRAIN.preloaded)
    subprocess.run(
        [sys.executable, "-c", f"{imports}; import jax; jax.config.update('jax_num_cpu_devices', 3)"], check=True
    )
