"""The module paths and names of released versions under `experiments` lead to today's objects."""

import importlib
import json
import os
import pathlib
import pickle
import subprocess
import sys

import pytest

from crossover_jax.__main__ import COMMANDS
from crossover_jax.deprecated.modules import NAMES, new_path
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.settings.checks import as_json
from experiments.studies import study
from tests.test_released import check_entry

ROOT = pathlib.Path(__file__).parents[2]
LINES = [line.split() for line in (ROOT / "tests/released/names.txt").read_text().splitlines() if line[0] != "#"]
REMOVED_TOOLS = ("experiments.islands.nobody_waits", "experiments.trials.paced")  # they only measured
RELEASED = {module: names for module, *names in LINES if module not in REMOVED_TOOLS}


@pytest.mark.filterwarnings("ignore:.* has moved")
@pytest.mark.parametrize("old", RELEASED)
def test_a_released_module_is_today_s_and_has_its_names(old):
    module = importlib.import_module(old)
    assert module is importlib.import_module(new_path(old) or old)
    assert [name for name in [*RELEASED[old], *NAMES.get(old, ())] if not hasattr(module, name)] == []


@pytest.mark.parametrize("version", ["0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9", "0.10", "0.11", "0.12"])
def test_the_released_modules_flags_and_config_keys_are_there(version):
    released = json.loads((ROOT / f"tests/released/trainer_{version}.json").read_text())
    for name in released["modules"]:
        path = f"crossover_jax{name}"
        assert importlib.import_module(path) is importlib.import_module(new_path(path) or path)
    flags = {command.name: {flag.name for flag in command.flags} for command in COMMANDS}
    for command, names in released["flags"].items():
        assert set(names.split()) <= flags[command]
    assert released["config"].items() <= as_json(default.get_config()).items()


@pytest.mark.parametrize("version", ["0.4", "0.5", "0.6", "0.7", "0.8", "0.9", "0.10", "0.11", "0.12"])
def test_the_trainer_s_functions_take_the_released_arguments(version):
    for entry in json.loads((ROOT / f"tests/released/trainer_{version}.json").read_text())["names"]:
        check_entry(entry)


def test_a_name_that_has_moved_warns_and_is_the_same_object():
    with pytest.warns(DeprecationWarning, match=r"use `experiments\.studies\.study\.Arm`") as caught:
        from experiments.sweep import Arm
    assert Arm is study.Arm
    assert caught[0].filename == __file__
    with pytest.raises(ImportError):
        from experiments.sweep import Leg  # noqa: F401


def test_a_pickle_finds_a_class_by_its_old_path():
    assert pickle.loads(b"cexperiments.step\nTrainState\n.") is TrainState


@pytest.mark.filterwarnings("ignore:.*is a key of version 0.1")
def test_a_study_of_the_first_version_has_its_arms():
    from experiments.configs import fashion_mnist

    arms = {"a": study.Arm("p", {"algorithm.name": "sgp", "algorithm.peers": 2, "steps": 0})}
    config = study.run_config(study.Study(fashion_mnist.get_config(), arms, (0.1,)), study.Run("a", "final", 0.1, 0))
    assert (config.algorithm, config.sgp.peers, config.steps) == ("sgp", 2, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "way",
    [
        *(f"experiments/{name}.py" for name in ("crash_test", "resize_test", "export", "island", "launch/local")),
        *(f"-m experiments.{name}" for name in ("data.prepare", "trials.crash", "islands.storm", "sweep")),
    ],
)
def test_a_released_command_starts(way):
    done = subprocess.run([sys.executable, *way.split(), "--help"], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert "--" in done.stdout


@pytest.mark.slow
def test_a_config_imports_a_shipped_one_by_its_old_path_outside_of_a_clone(tmp_path):
    (tmp_path / "installed").mkdir()
    (tmp_path / "installed/crossover_jax").symlink_to(ROOT / "crossover_jax")
    (tmp_path / "own.py").write_text("from experiments.configs.lm import get_config\n")
    program = (
        "from crossover_jax.trainer import flags; flags.parse_flags(['train', '--config=own.py']); import experiments; "
        "print(flags.CONFIG.value.steps, list(experiments.__path__))"
    )
    environment = os.environ | {"PYTHONPATH": os.fspath(tmp_path / "installed")}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.stdout == "800 []\n", done.stderr


def test_a_module_of_islands_is_still_an_attribute_of_the_package():
    from crossover_jax import islands

    with pytest.warns(DeprecationWarning, match=r"use `crossover_jax\.islands\.network\.transport`"):
        assert islands.__getattr__("transport").Tls is islands.Tls
