"""A run's code is imported only if it is trusted, and its names and pictures cannot fail it."""

import json
import pathlib
import py_compile
import shutil
import sys

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import evaluation, export, processes
from crossover_jax.trainer.cli import train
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


HELPED = """\
import importlib
import importlib.util

def make_task():
    if importlib.util.find_spec("an_optional_library"):
        importlib.import_module("an_optional_library")
    return importlib.import_module("by_name").make_task()

def never_called():
    from parts import lazy
"""
MARK = "open({!r}, 'w').close()\n"


@pytest.fixture(autouse=True)
def _own_imports(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "sender"))
    yield
    sys.modules.pop("by_name", None)


def moved_run(tmp_path, monkeypatch, **keys):
    """Train a run, and become another user who has got it."""
    (tmp_path / "theirs/model").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "theirs")
    (tmp_path / "theirs/model/task.py").write_text(TASK)
    (tmp_path / "theirs/model/mix.py").write_text(ALGORITHM)
    small.train("model", "model/task.py", **keys)
    shutil.move("model", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "receiver"))


def test_a_task_is_imported_only_if_it_is_named_trusted_or_trained_with(tmp_path, monkeypatch, capsys):
    moved_run(tmp_path, monkeypatch)
    refusal = r"`--trust_code` must be given.*model/task\.py"
    capsys.readouterr()
    export.main(["model", "without"])
    with pytest.raises(ValueError, match=refusal):
        export.export("model", "evaluated", evaluate="yes")
    with pytest.raises(ValueError, match=refusal):
        trainer.train(trainer.load_config("model/config.json"), "again")
    for words in ("--workdir=model", "--workdir=model --dry_run", "--config=model/config.json --workdir=new"):
        with pytest.raises(SystemExit, match=refusal):
            train.main(words.split())
    assert "RUNS" not in "".join(capsys.readouterr())
    export.export("model", "with", trust_code=True)
    np.testing.assert_equal(*(by_plain_orbax(tmp_path / name / "model") for name in ("with", "without")))
    for folder, flag in (("model", "--task=model/task.py"), ("with", "--trust_code")):
        capsys.readouterr()
        with pytest.raises(SystemExit, match=refusal):  # also after --trust_code, which holds for one command
            evaluation.main([folder])
        assert "RUNS" not in "".join(capsys.readouterr())
        evaluation.main([folder, flag])
    train.main(["--workdir=model", "--trust_code"])
    evaluation.main(["with"])
    with pytest.raises(SystemExit, match=r"--split=train must be left out.* `config\.dataset\.eval_split`"):
        evaluation.main(["model", "--split=train"])


def test_a_known_task_brings_no_unknown_module_along(tmp_path, monkeypatch):
    files = {"task.py": HELPED, "by_name.py": TASK, "parts/__init__.py": "", "parts/lazy.py": "from . import deep"}
    for name, text in (files | {"parts/deep.py": ""}).items():
        (tmp_path / "own" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "own" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "own")
    path, finders = list(sys.path), list(sys.meta_path)
    small.train("run", "task.py")
    monkeypatch.chdir(tmp_path)
    marker = tmp_path / "marker"

    def receive(name, changed=None):
        """Copy the user's own project, as if someone had sent it back with a changed file."""
        folder = shutil.copytree("own", tmp_path / name)
        if changed:
            (folder / changed).write_text(MARK.format(str(marker)) + TASK)
        sys.path[:] = path
        sys.modules.pop("by_name", None)
        return folder

    for number, name in enumerate(("by_name.py", "parts/deep.py", "an_optional_library.py")):
        with pytest.raises(SystemExit, match=f"--trust_code.*{name}"):
            evaluation.main([str(receive(f"sent{number}", name) / "run")])
    folder = receive("compiled", "unused.py")
    cached = folder / f"__pycache__/by_name.{sys.implementation.cache_tag}.pyc"
    py_compile.compile(folder / "unused.py", cached, invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    evaluation.main([str(folder / "run")])
    # A file that the command names is the one in the current folder, although the run's has the same name.
    folder = receive("same_name", "task.py")
    monkeypatch.chdir(tmp_path / "own")
    evaluation.main([str(folder / "run"), "--task=task.py"])
    assert not marker.exists()
    assert sys.meta_path == finders


def test_an_edited_config_of_a_run_is_still_stored_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pathlib.Path("run/checkpoints").mkdir(parents=True)
    pathlib.Path("mark.py").write_text(MARK.format("marker"))
    for values, said in (({"task": "mark.py"}, "--trust_code"), ({"base": "mark.py"}, "`base`")):
        pathlib.Path("run/config.json").write_text(json.dumps(values))
        with pytest.raises(SystemExit, match=said):
            train.main(["--config=run/config.json"])
    assert not pathlib.Path("marker").exists()


@pytest.mark.slow
def test_an_algorithm_with_a_model_of_its_own_needs_trust(tmp_path, monkeypatch, capsys):
    moved_run(tmp_path, monkeypatch, algorithm="model/mix.py", num_workers=2)
    capsys.readouterr()
    with pytest.raises(ValueError, match=r"`--trust_code` must be given.*model/mix\.py"):
        export.export("model", "out")
    assert "RUNS" not in "".join(capsys.readouterr())
    export.export("model", "out", trust_code=True)


def test_a_changed_task_is_exported_only_if_that_is_allowed(tmp_path):
    task = small.task_with()
    _, rows = small.train(tmp_path / "run", task)
    doubled = small.task_with(loss=lambda *args, **kwargs: 2 * task.loss(*args, **kwargs))
    with pytest.raises(ValueError, match=r"differs in `loss`.*--allow_config_change=task"):
        export.export(tmp_path / "run", tmp_path / "out", task=doubled)
    figures = export.export(tmp_path / "run", tmp_path / "out", task=doubled, allow_config_change=["task"])
    assert figures.loss == pytest.approx(2 * rows[-1]["eval/mean/loss"], rel=1e-5)


def test_a_picture_fails_no_run_and_a_hint_is_quoted(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(curves, "draw_curves", lambda *_: 1 / 0)
    monkeypatch.chdir(tmp_path)
    small.train("my run")
    said = capsys.readouterr().out
    assert all(part in said for part in ("--workdir='my run' resumes", "could not be drawn", "loss, after training"))


def test_an_error_has_no_control_characters():
    with pytest.raises(SystemExit, match=r"^error: \\x1b\[2J$"):
        processes.leave("error: \x1b[2J")
