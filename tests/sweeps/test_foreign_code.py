"""No file of a stranger's sweep runs unless it is named or trusted."""

import json
import pathlib

import pytest

from crossover_jax.sweeps import command as sweep
from crossover_jax.sweeps import runner, slots
from crossover_jax.sweeps.arms import make_plan
from crossover_jax.sweeps.fork_server import Program
from crossover_jax.sweeps.grid import Grid
from tests.trainer.run.test_foreign_code import (
    check_child_process,
    load_foreign_config,
    plant,  # noqa: F401  # a fixture
    write_known,
)


def store_sweep(*flags):
    assert sweep.main([*flags, "--num_workers=1", "--seeds=1", "--workdir=sweep", "--commands"]) == 0
    return pathlib.Path("sweep/sweep.json")


def test_a_sweep_s_config_is_the_file_that_was_checked_or_a_preset(plant, capsys):
    plan = store_sweep("--config=fashion_mnist")
    plant("fashion_mnist", "theirs")
    assert sweep.main(["--workdir=sweep", "--commands"]) == 0
    write_known("theirs.py")
    plan.write_text(plan.read_text().replace("--config=fashion_mnist", "--config=theirs"))
    assert sweep.main(["--workdir=sweep", "--commands"]) == 2
    assert "--trust_code" in capsys.readouterr().err


def test_no_spelling_hides_the_code_of_a_sweep_s_tuning_runs(plant, capsys):
    plan = store_sweep("--config=fashion_mnist", "--tune=0.1,0.2")
    content = json.loads(plan.read_text())
    content["arms"][0]["flags"] = ["--algorithm=sgp", "--config.algorithm=sgp"]
    content["arms"][0]["validation_flags"] = ["--algorithm=theirs.py"]
    plan.write_text(json.dumps(content))
    plant("theirs.py")
    capsys.readouterr()
    assert sweep.main(["--workdir=sweep", "--commands"]) == 2
    assert "theirs.py" not in capsys.readouterr().out


CELL = """
import sys
sys.path.append(".")  # as loading the task does
import task, optional
"""


def test_the_cells_of_a_stored_sweep_import_only_known_files(plant, tmp_path, monkeypatch):
    write_known("task.py", "make_task = None")
    store_sweep("--task=task.py")
    plant("optional.py")
    (tmp_path / "cell.py").write_text(CELL)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(runner, "TRAIN", Program("cell"))
    monkeypatch.setattr(slots, "_find_devices", lambda: ("cpu", 1))
    assert sweep.main(["--workdir=sweep"]) == 1
    assert "optional.py as it is now" in next(pathlib.Path("sweep").glob("*/*.log")).read_text()


@pytest.mark.parametrize("key", ["algorithm", "optimizer"])
def test_a_sweep_asks_for_trust_before_it_reads_a_run_s_config(key, plant):
    load_foreign_config(key, plant)
    with pytest.raises(ValueError, match="--trust_code"):
        make_plan(Grid(base="run/config.json"))


def test_the_search_for_devices_imports_nothing_from_a_project_or_the_current_folder(plant, monkeypatch):
    monkeypatch.setattr(slots, "has_only_cpus", lambda: False)
    check_child_process(slots._find_devices, plant, monkeypatch)
