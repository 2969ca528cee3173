"""`crossover-jax launch --islands N -- COMMAND`. tests/islands/test_drill.py has it kill and restart real islands."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest

from crossover_jax.__main__ import main
from crossover_jax.commands import extra
from crossover_jax.islands.launch import accelerators

# Notes its variables, and is killed the first time if it is island b.
PROGRAM = """
import json, os, pathlib, signal
name = os.environ["CJ_ISLAND_NAME"]
file = pathlib.Path(f"{name}.json")
starts = json.loads(file.read_text()) if file.exists() else []
file.write_text(json.dumps([*starts, dict(os.environ)]))
if name == "b" and not starts:
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture(autouse=True)
def _elsewhere_and_without_the_extra(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(extra, "PACKAGES", ("a_missing_package",))


def starts_of(folder, name):
    return json.loads((folder / f"{name}.json").read_text())


def test_each_island_gets_its_variables_at_each_start(tmp_path, monkeypatch):
    monkeypatch.setenv("CJ_ISLAND_ALGORITHM", "diloco")
    monkeypatch.delenv("JAX_PLATFORMS")
    assert main(["launch", "--islands=2", "--restarts=1", "--", sys.executable, "-S", "-c", PROGRAM]) == 0
    (a,), (b, restarted) = starts_of(tmp_path, "a"), starts_of(tmp_path, "b")
    (roster,) = (tmp_path / "runs").iterdir()
    shared = {"ROSTER": f"runs/{roster.name}", "COUNT": "2", "KEYS": a["CJ_ISLAND_KEYS"], "ALGORITHM": "diloco"}
    for variables, own in ((a, {"NAME": "a", "INDEX": "0"}), (b, {"NAME": "b", "INDEX": "1"})):
        assert {key[10:]: text for key, text in variables.items() if key.startswith("CJ_ISLAND_")} == shared | own
    assert restarted == b
    assert "JAX_PLATFORMS" not in a


def test_keys_roster_and_devices_can_be_chosen(tmp_path, monkeypatch):
    monkeypatch.setenv("CJ_ISLAND_KEYS", "keys")
    flags = ["--islands=2", "--roster=here", "--devices-per-process=3"]
    assert main(["launch", *flags, "--", sys.executable, "-S", "-c", PROGRAM]) == 137
    (a,) = starts_of(tmp_path, "a")
    assert (a["CJ_ISLAND_ROSTER"], a["JAX_NUM_CPU_DEVICES"], a.get("CJ_ISLAND_PLAIN_TEXT")) == ("here", "3", None)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("-- true", "needs --islands"),
        ("--islands=2 --processes=2 -- true", "`--processes` must be 1"),
        ("--islands=2 -- train.py", "put `python` first"),
    ],
)
def test_a_command_that_cannot_run_is_refused(words, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["launch", *words.split()])
    assert message in capsys.readouterr().err


# Holds a lock while it lives, and takes its time to save after Ctrl-C.
SAVER = """
import fcntl, pathlib, time
fcntl.flock(lock := open("lock", "w"), fcntl.LOCK_EX)
try:
    pathlib.Path("started").touch()
    time.sleep(300)
except KeyboardInterrupt:
    time.sleep(0.5)
    pathlib.Path("saved").touch()
"""
LAUNCHER = """
import signal, sys
from crossover_jax.__main__ import main
signal.signal(signal.SIGINT, signal.default_int_handler)
main(["launch", "--islands=1", "--grace=5", "--", "bash", "-c", '"$0" -S saver.py; true', sys.executable])
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_program_behind_a_script_ends_with_the_launcher_and_may_save_after_ctrl_c(number, tmp_path):
    (tmp_path / "saver.py").write_text(SAVER)
    with subprocess.Popen([sys.executable, "-c", LAUNCHER], start_new_session=True) as launcher:
        while launcher.poll() is None and not (tmp_path / "started").exists():
            time.sleep(0.05)
        (os.killpg if number == signal.SIGINT else os.kill)(launcher.pid, number)  # a terminal signals the group
    assert (tmp_path / "started").exists()
    assert (tmp_path / "saved").exists() == (number == signal.SIGINT)
    subprocess.run(["flock", "--wait", "30", "lock", "true"], check=True)


def test_a_program_that_sigterm_has_ended_behind_a_script_is_restarted():
    script = "[ -e started ] && exit 0; touch started; sh -c 'kill $$'; exit $?"
    assert main(["launch", "--islands=1", "--restarts=1", "--", "bash", "-c", script]) == 0


@pytest.mark.parametrize(
    ("variable", "devices", "parts", "fraction"),
    [
        ("CUDA_VISIBLE_DEVICES", "4,5,6,7", ["4,5", "6,7"], None),
        ("CUDA_VISIBLE_DEVICES", "3", ["3", "3"], "0.375"),
        ("TPU_VISIBLE_CHIPS", "0,1", ["0", "1"], None),
    ],
)
def test_islands_divide_the_accelerators(variable, devices, parts, fraction, tmp_path, monkeypatch):
    for name in ("JAX_PLATFORMS", *accelerators.MEMORY_SETTINGS):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(variable, devices)
    main(["launch", "--islands=2", "--", sys.executable, "-S", "-c", PROGRAM])
    (a,), (b,) = starts_of(tmp_path, "a"), starts_of(tmp_path, "b")
    assert ([a[variable], b[variable]], b.get("XLA_PYTHON_CLIENT_MEM_FRACTION")) == (parts, fraction)


def test_two_islands_cannot_share_a_tpu_chip():
    with pytest.raises(ValueError, match="`--islands` must be at most 1"):
        accelerators.assign_accelerators(2, {"TPU_VISIBLE_CHIPS": "0", "CUDA_VISIBLE_DEVICES": ""})


@pytest.mark.parametrize(
    ("variable", "islands", "warning"),
    [
        ("TPU_VISIBLE_CHIPS", 2, "only 2 of this host's 4 TPU chips"),
        ("CUDA_VISIBLE_DEVICES", 3, "only 3 of this host's 4 GPUs"),
        ("TPU_VISIBLE_CHIPS", 4, ""),
        ("CUDA_VISIBLE_DEVICES", 2, ""),
    ],
)
def test_idle_accelerators_are_named(variable, islands, warning, capsys):
    accelerators.assign_accelerators(islands, {"CUDA_VISIBLE_DEVICES": ""} | {variable: "0,1,2,3"})
    said = capsys.readouterr().err
    assert warning in said
    assert bool(said) == bool(warning)
