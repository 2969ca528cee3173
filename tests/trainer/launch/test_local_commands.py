"""`crossover-jax launch --islands N -- COMMAND`. tests/islands/test_drill.py has it kill and restart real islands."""

import json
import sys

import pytest

from crossover_jax.__main__ import main
from crossover_jax.commands import extra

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
    shared = {"ROSTER": f"runs/{roster.name}", "COUNT": "2", "PLAIN_TEXT": "1", "ALGORITHM": "diloco"}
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
