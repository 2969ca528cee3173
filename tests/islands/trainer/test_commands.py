"""The flags of `island`, and what `launch` makes of them."""

import os

import pytest

from crossover_jax.islands.commands.declarations import ISLAND
from crossover_jax.islands.launch import command
from crossover_jax.islands.launch.jobs import island_flags
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.launch import local
from tests.trainer.settings.conftest import among_inputs  # noqa: F401  # a fixture


def test_an_island_does_not_train_in_spite_of_dry_run():
    with pytest.raises(SystemExit, match="--dry_run must be given to `train`"):
        read_command_line(ISLAND, ["--name=a", "--dry-run"])


def test_the_launcher_adds_no_spelling_that_disagrees():
    assert "--config.num_workers=2" not in island_flags(["--num-workers", "8", "--workdir=run"], "a", islands=2)


def test_islands_do_not_shrink(capsys):
    with pytest.raises(SystemExit, match="2"):
        command.main(["--islands=2", "--shrink", "--restarts=1"])
    assert "--shrink is for processes of one job" in capsys.readouterr().err


def test_the_launcher_says_what_it_starts_and_that_accelerators_stay_idle(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(local, "ACCELERATORS", (f"{tmp_path}/nvidia*",))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1}, raising=False)
    (tmp_path / "nvidia0").touch()
    assert command.main(["--islands=3", "--", f"--workdir={tmp_path}"], program=["true"]) == 0
    first, warning, _ = capsys.readouterr().out.splitlines()
    assert first == "launch: starting 3 islands of 1 process with 1 virtual CPU device each: 3 devices on 2 cores"
    assert "accelerators stay idle" in warning
