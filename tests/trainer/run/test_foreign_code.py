"""No file of a stranger's folder, run or data set runs unless it is named or trusted. Ours leave a marker."""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import types

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.topology import files
from crossover_jax.trainer import evaluation, user_code
from crossover_jax.trainer.cli import train
from crossover_jax.trainer.data import datasets
from crossover_jax.trainer.dry_run import describe_settings
from crossover_jax.trainer.files import trust
from crossover_jax.trainer.preflight import preflight
from crossover_jax.trainer.processes.join import require_whole_tpu_slice
from tests.trainer.run import small

LINE = "tests.trainer.line:make_task"
TASK = "from tests.trainer.line import make_task\n"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A project with a run and its export."""
    folder = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        pathlib.Path("graph.txt").write_text("0.5 0.5\n0.5 0.5\n")
        small.train(
            "run", LINE, steps=1, num_workers=2, simulate="yes", algorithm="gossip", gossip__topology="graph.txt"
        )
        trainer.export("run", "out")
    return folder


@pytest.fixture(autouse=True)
def plant(tmp_path, monkeypatch):
    """Enter an empty folder as a new user, and return a function that writes files which must never run."""
    (tmp_path / "theirs").mkdir()
    monkeypatch.chdir(tmp_path / "theirs")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    # Without the current folder, and without the projects of earlier tests, which may have a mine.py too.
    monkeypatch.setattr(sys, "path", [x for x in sys.path if x and not isinstance(x, user_code._ProjectFolder)])
    marker = tmp_path / "marker"

    def write(*names, then=""):
        for name in names:
            pathlib.Path(name).write_text(f"with open({str(marker)!r}, 'w') as file: file.write({name!r})\n{then}")

    yield write
    for name in ("theirs", "mine", "optional"):
        sys.modules.pop(name, None)
    assert not marker.exists(), f"{marker.read_text()} has run"


def receive(project, files=(), old="", new=""):
    shutil.copytree(project, ".", dirs_exist_ok=True)
    for file in map(pathlib.Path, ("run/origins.json", "out/training.json")):
        file.write_text(file.read_text().replace(str(project), os.getcwd()))
    for file in map(pathlib.Path, files):
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))


def write_known(name, text=""):
    """Write a file whose contents the user has trained with, as with any empty `__init__.py`."""
    pathlib.Path(name).write_text(text)
    trust._record([name])


def import_optional():
    """Look for a package that is not installed, as TFDS does for OpenCV."""
    with pytest.raises((ImportError, user_code.Unavailable)):
        __import__("optional")


def test_a_task_without_a_function_or_a_suffix_is_stored_code_too(trained, plant):
    receive(trained, ["run/config.json", "run/origins.json", "out/training.json"], LINE, "theirs")
    plant("theirs.py")
    for main, flag in ((train.main, "--workdir=run"), (evaluation.main, "out")):
        with pytest.raises(SystemExit, match=r"--trust_code.*theirs\.py"):
            main([flag])
    pathlib.Path("theirs.py").write_text(TASK)
    small.train("own", "theirs", steps=1)
    evaluation.main(["own"])


def test_the_preset_of_a_run_is_no_file(trained, plant, capsys):
    receive(trained, ["run/origins.json"], '"task",\n "is_automatic": true', '"theirs.py",\n "is_automatic": false')
    plant("theirs.py")
    train.main(["--workdir=run", f"--task={LINE}", "--dry_run"])
    assert 'base: "default"' in capsys.readouterr().out


def test_the_default_config_is_no_file(plant):
    pathlib.Path("checkpoints").mkdir()
    pathlib.Path("config.json").write_text(json.dumps({"base": "default:"}))
    plant("default")
    with pytest.raises(ValueError, match="must be as its run wrote it"):
        trainer.load_config("config.json")


def test_a_known_file_does_not_vouch_for_the_library_of_its_name():
    write_known("timeit.py")  # whose `timeit` would run the text of an option
    with pytest.raises(ValueError, match="--trust_code"):
        trust.require_trust("timeit", "optimizer")


def leave_run_with_a_file(project, monkeypatch):
    """Receive a run that `train` resumes inside its project, where it has a file, and enter a folder of one's own."""
    receive(project)
    os.mkdir("../mine")
    monkeypatch.chdir("../mine")


@pytest.mark.parametrize("command", [["eval", "../theirs/run"], ["train", "--workdir=../theirs/run", "--dry_run"]])
def test_naming_an_installed_module_does_not_put_the_run_s_project_on_the_path(command, trained, plant, monkeypatch):
    plant("optional.py")
    pathlib.Path("tests/trainer/line").mkdir(parents=True)
    leave_run_with_a_file(trained, monkeypatch)
    {"eval": evaluation.main, "train": train.main}[command[0]]([*command[1:], f"--task={LINE}"])
    import_optional()


def test_a_named_module_is_the_one_in_the_current_folder(trained, plant, monkeypatch):
    plant("mine.py", then=TASK)
    leave_run_with_a_file(trained, monkeypatch)
    pathlib.Path("mine.py").write_text(TASK)
    train.main(["--workdir=../theirs/run", "--task=mine:make_task", "--allow_config_change=task", "--dry_run"])


def test_a_project_leaves_the_path_with_its_guard(trained, plant):
    receive(trained, ["run/config.json", "run/origins.json"], LINE, "task.py")
    write_known("task.py", TASK)
    plant("optional.py")
    trainer.train(trainer.load_config("run/config.json"), "again")
    import_optional()


def check_child_process(start, plant, monkeypatch):
    plant("sitecustomize.py", "jax.py")
    user_code.add_to_path(os.getcwd())
    started = []
    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "Popen", lambda command, **options: started.append((command, options)) or 1 / 0)
        patch.setattr("importlib.util.find_spec", lambda _: True)
        patch.setitem(require_whole_tpu_slice.__globals__, "TPUS", ["."])
        patch.setattr("jax.distributed.is_initialized", lambda: False)
        patch.setenv("JAX_PLATFORMS", "")
        patch.setattr("jax.config", types.SimpleNamespace(values={"jax_platforms": "tpu"}))
        with pytest.raises(ZeroDivisionError):
            start()
    for command, options in started:  # with their flags and environment, but a program that starts nothing
        flags = [word for word in command if word == "-P"]
        program = "import importlib.util as u, os; assert not u.find_spec('jax').origin.startswith(os.getcwd())"
        subprocess.run([command[0], *flags, "-c", program], env=options.get("env"), check=True)


def test_no_child_process_imports_from_a_project_or_the_current_folder(plant, monkeypatch):
    check_child_process(require_whole_tpu_slice, plant, monkeypatch)


def test_arrays_and_yaml_hold_no_objects(tmp_path):
    class Marker:
        def __reduce__(self):
            return open, (str(tmp_path / "marker"), "w")

    objects = np.array([Marker()])
    np.savez("decoded.npz", stamp=objects), np.save("graph.npy", objects)
    pathlib.Path("config.yaml").write_text(f"seed: !!python/object/apply:builtins.open ['{tmp_path}/marker', w]")
    assert datasets._read_cached_arrays(pathlib.Path("decoded.npz"), "") is None
    for load, name in ((lambda name: files.read(name, 2), "graph.npy"), (trainer.load_config, "config.yaml")):
        with pytest.raises(ValueError, match=name):
            load(name)


def load_foreign_config(key, plant):
    pathlib.Path("a.txt").write_text("A line.\n" * 4000)
    pathlib.Path("run/checkpoints").mkdir(parents=True)
    pathlib.Path("run/config.json").write_text(json.dumps({"data": "a.txt", "num_workers": 2, key: "theirs.py"}))
    plant("theirs.py")
    return trainer.load_config("run/config.json")


@pytest.mark.parametrize("key", ["algorithm", "optimizer"])
@pytest.mark.parametrize("entry", ["train", "dry run", "inspect", "preflight"])
@pytest.mark.finetuning
def test_every_reader_of_a_run_s_config_asks_for_trust_first(entry, key, plant):
    config = load_foreign_config(key, plant)
    starts = {
        "train": lambda: trainer.train(config, "new"),
        "dry run": lambda: describe_settings(config),
        "inspect": lambda: trainer.inspect_data(config),
        "preflight": lambda: preflight(config, jax.devices()[:2]),
    }
    with pytest.raises(ValueError, match="--trust_code"):
        starts[entry]()
