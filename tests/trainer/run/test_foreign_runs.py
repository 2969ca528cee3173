"""A run's code is named before it is imported, and its names and pictures cannot fail it."""

import shutil

import numpy as np
import pytest

from crossover_jax.trainer import evaluation, export, generate, processes
from crossover_jax.trainer.reporting import curves
from tests.released.make import by_plain_orbax
from tests.trainer.run import small

TASK = "print('TASK RUNS')\nfrom tests.trainer.line import make_task\n"
ALGORITHM = """\
print('ALGORITHM RUNS')
import crossover_jax as cj

def make_algorithm(optimizer, num_workers):
    return cj.sgp(optimizer, num_workers)._replace(model=lambda params, state: params)
"""


def moved_run(tmp_path, monkeypatch, **keys):
    (tmp_path / "theirs/model").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "theirs")
    (tmp_path / "theirs/model/task.py").write_text(TASK)
    (tmp_path / "theirs/model/mix.py").write_text(ALGORITHM)
    small.train("model", "model/task.py", **keys)
    shutil.move("model", tmp_path)
    monkeypatch.chdir(tmp_path)


def test_a_task_is_imported_only_if_needed_named_and_allowed(tmp_path, monkeypatch, capsys):
    moved_run(tmp_path, monkeypatch)
    capsys.readouterr()
    with pytest.raises(ValueError, match="which is another run"):
        generate.load("model")
    export.main(["model", "without", "--no-user-code"])
    with pytest.raises(ValueError, match=r"`--no_user_code` must be left out.* model/task\.py"):
        export.export("model", "evaluated", evaluate="yes", no_user_code=True)
    assert "RUNS" not in "".join(capsys.readouterr())
    export.export("model", "with")
    said = capsys.readouterr().out
    assert said.index("importing model/task.py") < said.index("TASK RUNS")
    np.testing.assert_equal(*(by_plain_orbax(tmp_path / name / "model") for name in ("with", "without")))
    for folder in ("model", "with"):
        with pytest.raises(SystemExit, match=r"`--no_user_code` must be left out.* model/task\.py"):
            evaluation.main([folder, "--no_user_code"])
        assert "RUNS" not in "".join(capsys.readouterr())
        evaluation.main([folder])
        said = capsys.readouterr().out
        assert said.index("importing model/task.py") < said.index("TASK RUNS")
    with pytest.raises(SystemExit, match=r"--split=train must be left out.* `config\.dataset\.eval_split`"):
        evaluation.main(["model", "--split=train"])


@pytest.mark.slow
def test_so_is_an_algorithm_with_a_model_of_its_own(tmp_path, monkeypatch, capsys):
    moved_run(tmp_path, monkeypatch, algorithm="model/mix.py", num_workers=2)
    capsys.readouterr()
    with pytest.raises(ValueError, match=r"`--no_user_code` must be left out.* model/mix\.py"):
        export.export("model", "out", no_user_code=True)
    assert "RUNS" not in "".join(capsys.readouterr())
    export.export("model", "out")
    said = capsys.readouterr().out
    assert said.index("importing model/mix.py") < said.index("ALGORITHM RUNS")


def test_a_picture_fails_no_run_and_a_hint_is_quoted(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(curves, "draw_curves", lambda *_: 1 / 0)
    monkeypatch.chdir(tmp_path)
    small.train("my run")
    said = capsys.readouterr().out
    assert all(part in said for part in ("--workdir='my run' resumes", "could not be drawn", "loss, after training"))


def test_an_error_has_no_control_characters():
    with pytest.raises(SystemExit, match=r"^error: \\x1b\[2J$"):
        processes.leave("error: \x1b[2J")
