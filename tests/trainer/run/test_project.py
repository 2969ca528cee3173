"""Every command finds a stored run's own files, from any folder, also after its project was copied or moved."""

import json
import os
import pathlib
import shutil
import sys

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.project import describe_project, find_folder
from tests.trainer import line, photos
from tests.trainer.run.test_stored_command import run_command
from tests.trainer.test_evaluation import run_eval

TASK = """
import pathlib
from tests.trainer import line

def make_task():
    task, factor = line.make_task(), float(pathlib.Path("factor.txt").read_text()) * {factor}
    return type(task)(**vars(task) | {{"loss": lambda *args, **kwargs: factor * task.loss(*args, **kwargs)}})
"""
SHORT = "--num_workers=2 --batch_size=16 --steps=4 --config.checkpoint.every=2 --config.checkpoint.keep=9"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    """Begin in `project`, beside a folder `other` that has different files of the same names."""
    for folder, factor in ((tmp_path / "other", 1000), (tmp_path / "project", 1)):
        photos.write(folder / "photos", {"cat": 10, "dog": 10}, seed=factor)
        (folder / "factor.txt").write_text(str(factor))
        (folder / "own_task.py").write_text(TASK.format(factor=factor))
    shutil.copy(line.__file__, tmp_path / "project/mix.py")
    (tmp_path / "other/mix.py").write_text("raise RuntimeError")
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(sys, "path", ["", *sys.path])  # as under `python -m`
    yield
    sys.modules.pop("own_task", None)


def write_run(name):
    os.makedirs(f"{name}/checkpoints")
    return describe_project({"task": "own_task.py", "dataset.name": "files"}, pathlib.Path(name))


def copy(source, target):
    shutil.copytree(source, target)


def edit(folder):
    pathlib.Path(folder, "own_task.py").write_text("# edited")


# The run's folder at its start, what happens then, the run's folder and the project's afterwards.
HISTORIES = {
    "unmoved": ("runs/a", [], "project/runs/a", "project"),
    "edited": ("runs/a", [(edit, "project")], "project/runs/a", "project"),
    "moved": ("runs/a", [(os.rename, "project", "new"), (edit, "new")], "new/runs/a", "new"),
    "copied": ("runs/a", [(copy, "project", "new"), (edit, "new")], "new/runs/a", "new"),
    "copied into itself": (
        "a",
        [(copy, "project", "new"), (os.rename, "new", "project/b")],
        "project/b/a",
        "project/b",
    ),
    "run moved alone": ("a", [(os.rename, "project/a", "other/a")], "other/a", "project"),
    "run outside": ("../other/a", [], "other/a", "project"),
    "both moved": ("a", [(os.rename, "project", "new"), (os.renames, "new/a", "new/old/a")], "new/old/a", "new"),
    "replaced": ("a", [(os.rename, "project", "new"), (copy, "other", "project")], "new/a", "new"),
}


@pytest.mark.parametrize(
    ("name", "is_old"),
    [(name, is_old) for name in HISTORIES for is_old in (False, True) if not is_old or name != "replaced"],
)
def test_find_folder_gives_the_project_of_the_run_from_any_folder(name, is_old, tmp_path):
    workdir, events, workdir_now, expected = HISTORIES[name]
    project = write_run(workdir)
    if is_old:
        project = type(project)(project.directory)
    os.chdir(tmp_path)
    for event, *arguments in events:
        event(*arguments)
    for folder in ("other", expected, "."):
        os.chdir(tmp_path / folder)
        assert find_folder(project, tmp_path / workdir_now, "own_task.py") == str(tmp_path / expected)


def test_the_current_folder_stands_in_for_a_lost_project_only_with_the_same_files(tmp_path):
    project = write_run("../outside")
    os.rename(tmp_path / "project", tmp_path / "new")
    for folder, expected in (("new", "new"), ("other", "project")):
        os.chdir(tmp_path / folder)
        assert find_folder(project, tmp_path / "outside", "own_task.py") == str(tmp_path / expected)


@pytest.mark.parametrize(
    "words",
    [
        "--task=own_task.py:make_task --algorithm=mix.py",
        "--task=own_task:make_task --algorithm=gossip --config.gossip.topology=mean.npy",
        "--data=photos --model=mlp --config.model.options.image_size=4",
    ],
)
@pytest.mark.finetuning
def test_train_eval_and_export_take_the_files_of_a_moved_project_from_another_folder(words, tmp_path, capsys):
    np.save("mean.npy", np.full((2, 2), 0.5))
    run_command(f"{words} {SHORT} --workdir=run")
    expected = checkpoints.read_metadata(pathlib.Path("run"), 4)
    loss = json.loads(pathlib.Path("run/metrics.jsonl").read_text().splitlines()[-1])["eval/mean/loss"]
    shutil.rmtree("run/checkpoints/4")
    os.rename(tmp_path / "project", tmp_path / "new")
    os.chdir(tmp_path / "other")
    sys.modules.pop("own_task", None)
    run_command("--workdir=../new/run")
    found = checkpoints.read_metadata(tmp_path / "new/run", 4)
    assert (found["leaves"], found["config"]) == (expected["leaves"], expected["config"])
    sys.modules.pop("own_task", None)
    assert run_eval(capsys, "../new/run")["loss"] == pytest.approx(loss, abs=1e-3)
    if "--task" in words:
        assert trainer.export("../new/run", "model").loss == pytest.approx(loss, rel=1e-4)
    assert pathlib.Path.cwd() == tmp_path / "other"


def test_a_flag_names_a_path_from_the_current_folder_and_another_task_of_the_same_name_is_refused(tmp_path, capsys):
    run_command(f"--task=own_task.py --algorithm=mix.py {SHORT} --workdir=run")
    shutil.copy("mix.py", tmp_path / "other")
    os.chdir(tmp_path / "other")
    run_command("--workdir=../project/run --task=../project/own_task.py --dry_run")
    assert 'task: "own_task.py"' in capsys.readouterr().out
    with pytest.raises(SystemExit, match=r"other/own_task\.py.*--allow_config_change=task"):
        run_command("--workdir=../project/run --task=own_task.py")
    with pytest.raises(SystemExit, match=r"project/own_task\.py, got another task.*--allow_config_change=task"):
        run_command(f"--task=own_task.py --algorithm=mix.py {SHORT} --workdir=../project/run")
