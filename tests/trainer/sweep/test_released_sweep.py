"""A sweep of version 0.6, which did not record what its cells read."""

import json
import pathlib
import shlex

import pytest

from crossover_jax.__main__ import main
from tests.released import make
from tests.released.archives import unpack_archive

WORDS = make.SWEEPS["0.6-sweep"].split()[2:]
CELLS = "allreduce, seed 0; allreduce, seed 1; crossover, seed 0; crossover, seed 1."


@pytest.fixture(autouse=True)
def cells_stay(tmp_path, monkeypatch):
    unpack_archive(make.HERE / "0.6-sweep.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    contents = {path: path.read_bytes() for path in tmp_path.glob("sweep/*/*/**/*") if path.is_file()}
    yield
    assert {path: path.read_bytes() for path in contents} == contents


def missing_folders(capsys, words):
    capsys.readouterr()
    assert main([*words, "--commands"]) == 0
    return [shlex.split(line)[-1].removeprefix("--workdir=") for line in capsys.readouterr().out.splitlines()]


def test_its_cells_are_kept_and_named_as_possibly_stale(capsys):
    for words in (["report", "sweep", "--out=table.csv"], WORDS):
        assert main(words) == 0
        (note,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("May be stale"))
        assert note.endswith(CELLS)
    assert note in pathlib.Path("sweep/report.html").read_text()


def test_cells_whose_weights_had_their_roles_by_name_are_named(capsys):
    assert main(["report", "sweep", "--out=table.csv"]) == 0
    notes = [line for line in capsys.readouterr().out.splitlines() if "roles_by_use than its command" in line]
    assert "; ".join(note.partition(": ")[2].rstrip(".") for note in notes) + "." == CELLS


def test_more_seeds_join_its_cells_and_a_key_at_its_default_does_not(capsys):
    assert missing_folders(capsys, ["sweep", "--workdir=sweep", "--seeds=3"]) == [
        "sweep/allreduce-d8d062b43b23/seed2",
        "sweep/crossover-ba4a5501ee85/seed2",
    ]
    assert len(missing_folders(capsys, [*WORDS, "--optimizer=adamw"])) == 4


def test_cells_that_it_has_shown_beside_another_command_are_named_and_trained_anew(capsys):
    plan = json.loads(pathlib.Path("sweep/sweep.json").read_text())
    for arm in plan["arms"]:  # all that version 0.6 did when this flag was added
        arm["flags"].append("--config.optimizer=adamw")
    pathlib.Path("sweep/sweep.json").write_text(json.dumps(plan))
    assert main(["report", "sweep", "--out=table.csv"]) == 0
    assert f"another setting of optimizer than its command: {CELLS}" in capsys.readouterr().out
    assert len(missing_folders(capsys, [*WORDS, "--optimizer=adamw"])) == 4
    assert missing_folders(capsys, WORDS) == []
