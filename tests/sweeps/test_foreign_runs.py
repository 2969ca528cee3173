"""A sweep or a run that another user has made brings no code along."""

import pathlib

import pytest

from crossover_jax.sweeps import command as sweep
from tests.trainer.run.test_foreign_runs import (
    TASK,
    _own_imports,  # noqa: F401  # a fixture
    moved_run,
)


@pytest.mark.parametrize("flag", ["--task=task.py", "--config=config.py", "--config=over.yaml"])
def test_the_folder_of_a_sweep_brings_no_code_along(flag, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    pathlib.Path("task.py").write_text(TASK)
    config = "from crossover_jax import trainer\nget_config = lambda: trainer.load_config(task='task.py')\n"
    pathlib.Path("config.py").write_text("print('CONFIG RUNS')\n" + config)
    pathlib.Path("over.yaml").write_text("base: config.py")
    again = ["--workdir=sweep", "--commands"]
    assert sweep.main([flag, "--grid=lr=0.1,0.2", "--num_workers=1", *again]) == sweep.main(again) == 0
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "receiver"))
    capsys.readouterr()
    assert sweep.main(again) == 2
    said = "".join(capsys.readouterr())
    assert "--trust_code" in said
    assert "RUNS" not in said
    assert sweep.main([*again, "--trust_code"]) == 0


def test_a_sweep_does_not_import_the_task_of_a_moved_run(tmp_path, monkeypatch, capsys):
    moved_run(tmp_path, monkeypatch)
    capsys.readouterr()
    assert sweep.main(["--config=model/config.json", "--commands"]) == 2
    assert "RUNS" not in "".join(capsys.readouterr())
