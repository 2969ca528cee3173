"""Finished sweeps of released versions keep their cells. That of 0.6 did not record what its cells read."""

import json
import pathlib
import shlex
import shutil

import pytest

from crossover_jax.__main__ import main
from crossover_jax.sweeps import page
from crossover_jax.trainer.files import csv_rows
from tests.released import make
from tests.released.archives import unpack_archive

WORDS = make.SWEEPS["0.6-sweep"].split()[2:]
CELLS = "allreduce, seed 0; allreduce, seed 1; crossover, seed 0; crossover, seed 1."

OTHER_VERSION = "Trained by another version of crossover_jax"
WITH_RECORDS = ["0.7-sweep", "0.9-sweep", "0.12-sweep"]


@pytest.fixture
def name():
    return "0.6-sweep"


@pytest.fixture(autouse=True)
def cells_stay(name, tmp_path, monkeypatch):
    unpack_archive(make.HERE / f"{name}.tar.xz", tmp_path)
    monkeypatch.setattr(page, "_figures", lambda *_: [])
    monkeypatch.chdir(tmp_path)
    contents = {path: path.read_bytes() for path in tmp_path.glob("sweep/*/*/**/*") if path.is_file()}
    yield
    assert {path: path.read_bytes() for path in contents} == contents


def missing_folders(capsys, words):
    capsys.readouterr()
    assert main([*words, "--commands"]) == 0
    return [shlex.split(line)[-1].removeprefix("--workdir=") for line in capsys.readouterr().out.splitlines()]


def words_of(name):
    return make.SWEEPS[name].split()[2:]


def notes(capsys, beginning):
    """What the report's notes with this beginning name."""
    capsys.readouterr()
    assert main(["report", "sweep", "--out=table.csv"]) == 0
    return [line.partition(": ")[2] for line in capsys.readouterr().out.splitlines() if line.startswith(beginning)]


@pytest.mark.parametrize("name", make.SWEEPS)
def test_its_stored_plan_trains_nothing_and_gives_the_same_table(name, capsys):
    table = csv_rows.read(pathlib.Path("sweep/report.csv"))
    assert missing_folders(capsys, ["sweep", "--workdir=sweep", "--trust_code"]) == []
    assert notes(capsys, "Stale") == []
    assert [{key: row[key] for key in table[0]} for row in csv_rows.read(pathlib.Path("table.csv"))] == table


@pytest.mark.parametrize("name", ["0.6-sweep", *WITH_RECORDS])
def test_its_own_command_finds_its_cells_also_without_a_workdir(name, capsys):
    shutil.copytree("sweep", "runs/sweep-0123456789ab")
    assert missing_folders(capsys, [word for word in words_of(name) if word != "--workdir=sweep"]) == []
    assert missing_folders(capsys, words_of(name)) == []


@pytest.mark.parametrize("name", WITH_RECORDS)
def test_its_cells_are_found_without_their_plan_unless_a_setting_or_a_file_has_changed(name, capsys):
    words = words_of(name)
    pathlib.Path("sweep/sweep.json").unlink()
    assert missing_folders(capsys, words) == []
    assert len(missing_folders(capsys, [*words, "--config.clip_norm=3"])) == 5  # three arms, and two runs that tune
    (file,) = (path for path in map(pathlib.Path, ("filters.py", "notes.txt")) if path.exists())
    file.write_text(f"{file.read_text()}# more\n")
    assert len(missing_folders(capsys, words)) == 5


@pytest.mark.parametrize("name", ["0.9-sweep"])
def test_a_preset_s_other_values_matter_only_if_the_plan_does_not_vouch_for_the_cells(name, capsys):
    shutil.copytree("sweep", "other")
    (path,) = pathlib.Path("other").glob("Muon-*/seed0/origins.json")
    origins = json.loads(path.read_text())
    origins["keys"]["clip_norm"] = {"value": 7.0, "origin": "preset"}
    path.write_text(json.dumps(origins))
    words = [word.replace("--workdir=sweep", "--workdir=other") for word in words_of(name)]
    assert missing_folders(capsys, words) == []
    pathlib.Path("other/sweep.json").unlink()
    (folder,) = missing_folders(capsys, words)
    assert folder.startswith("other/Muon-")


@pytest.mark.parametrize("name", ["0.12-sweep"])
def test_tuning_runs_are_found_if_the_flags_of_their_validation_are_now_spelled_otherwise(name, capsys):
    shutil.copytree("sweep", "other")
    for path in list(pathlib.Path("other").glob("*/tuning-*")):
        path.rename(path.with_name(f"tuning-0123456789ab-{path.name.split('-', 2)[2]}"))
    words = [word.replace("--workdir=sweep", "--workdir=other") for word in words_of(name)]
    assert missing_folders(capsys, words) == []
    assert len(missing_folders(capsys, [*words, "--validation", "eval_batch_size=8"])) == 2


@pytest.mark.parametrize("name", ["0.12-roles-sweep"])
def test_cells_of_a_setting_that_no_longer_exists_are_named_and_stand_for_no_other_arm(name, capsys):
    (cells,) = notes(capsys, "Trained with a setting of roles_by_use that no longer exists")
    assert "roles_by_use=False, seed 1" in cells
    words = [word for word in words_of(name) if word != "--grid" and "roles_by_use" not in word]
    assert len(missing_folders(capsys, words)) == 2


def test_a_table_that_mixes_versions_names_the_cells_of_the_other(capsys):
    assert notes(capsys, OTHER_VERSION) == ["allreduce; crossover."]
    first, _ = missing_folders(capsys, ["sweep", "--workdir=sweep", "--trust_code", "--seeds=3"])
    plan = json.loads(pathlib.Path("sweep/sweep.json").read_text())
    assert not main(["train", *plan["arms"][0]["flags"], "--config.seed=2", f"--workdir={first}"])
    assert notes(capsys, OTHER_VERSION) == ["allreduce, seed 0; allreduce, seed 1; crossover."]


def test_its_cells_are_kept_and_named_as_possibly_stale(capsys):
    for words in (["report", "sweep", "--out=table.csv"], WORDS):
        assert main(words) == 0
        (note,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("May be stale"))
        assert note.endswith(CELLS)
    assert note in pathlib.Path("sweep/report.html").read_text()


def test_more_seeds_join_its_cells_and_a_key_at_its_default_does_not(capsys):
    assert missing_folders(capsys, ["sweep", "--workdir=sweep", "--trust_code", "--seeds=3"]) == [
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
