"""Two islands with different data inside a trainer: one is killed and returns, then both are killed and resume.

`make drill` installs the four released trainers, each in its own environment, and runs this in them.
"""

import contextlib
import json
import math
import os
import pathlib
import pickle
import re
import subprocess
import sys
import time

import numpy as np
import psutil
import pytest

from crossover_jax.trainer.launch.supervisor import ProcessGroup
from examples.trainers import counting
from tests.needs import find_trainer_python, in_pid_namespace

ROOT = pathlib.Path(__file__).parents[2]
ALGORITHMS = {"tunix": "diloco", "maxtext": "diloco", "keras": "gossip", "levanter": "gossip"}


def records(folder, name):
    """Of an island's checkpoints, the last one last."""
    found = [json.loads(path.read_text()) for path in (folder / name).glob(f"**/island-{name}/*.json")]
    return sorted(found, key=lambda record: sum(record["counts"].values()))


def kill(launcher, names):
    for child in psutil.Process(launcher.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if child.environ().get("CJ_ISLAND_NAME") in set(names):
                child.kill()


def drill(python, script, algorithm, folder, isolate=list):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2"}
    # With data that differ, the survivor waits for the other. So no step need be slowed down.
    environment |= {"CJ_ISLAND_ALGORITHM": algorithm, "CJ_ISLAND_IID": "0", "CJ_ISLAND_WAIT": "inf"}
    environment["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "1"
    command = [python, str(script), str(folder)]
    launch = isolate(
        [python, "-m", "crossover_jax", "launch", "--islands=2", "--restarts=2", f"--roster={folder}/roster"]
    )

    def saved(name, but=""):
        """Wait for a checkpoint of a life but the given one."""
        while True:
            with contextlib.suppress(OSError):  # trainers rename their folders
                if found := [record for record in records(folder, name) if record["life"] != but]:
                    return found
            assert launcher.poll() is None, "the islands have ended too early"
            time.sleep(0.05)

    with ProcessGroup() as group:
        launcher = group.start([*launch, "--", *command], env=environment, cwd=folder)
        # A trainer writes in the background, so only a second checkpoint shows that the first is whole.
        while min(len([x for x in saved(name) if x["step"] >= counting.SAVE_EVERY]) for name in "ab") < 2:
            time.sleep(0.05)
        first = {name: saved(name)[-1] for name in "ab"}
        kill(launcher, "b")
        returned = saved("b", but=first["b"]["life"])[-1]
        kill(launcher, "ab")
        assert launcher.wait() == 0

    last = {name: records(folder, name)[-1] for name in "ab"}
    lives = [first["a"], first["b"], returned, last["a"], last["b"]]
    assert len({record["life"] for record in lives}) == 5
    assert "a checkpoint" in (last["a"]["origin"], last["b"]["origin"])
    for record in last.values():
        assert record["mean_of"] == ["a", "b"]
        assert all(record["counts"][earlier["life"]] > 0 for earlier in lives)
        assert 2 * counting.STEPS <= sum(record["counts"].values()) < 2.3 * counting.STEPS

    # The same command again trains nothing, but lets a callback of Keras make up for a save that a death has prevented.
    (folder / "a" / "model.keras").unlink(missing_ok=True)
    subprocess.run([*launch, "--", *command], env=environment, cwd=folder, check=True)
    assert {name: records(folder, name)[-1] for name in "ab"} == last

    read = subprocess.run(
        isolate([*command, "--read", "a", "b"]), env=environment, cwd=folder, stdout=subprocess.PIPE, text=True
    )
    a, b = (json.loads(line) for line in read.stdout.splitlines() if line.startswith('{"island"'))
    print(a, b, [record["origin"] for record in lives], sep="\n")
    assert a["checksum"] == b["checksum"]
    assert max(a["losses"]) < (math.log(2) + math.log(counting.CIRCLE)) / 2  # nearer to the best than to a guess


@pytest.mark.parametrize("algorithm", ["diloco", pytest.param("gossip", marks=pytest.mark.slow)])
def test_the_drill_in_a_small_trainer(algorithm, tmp_path):
    drill(sys.executable, ROOT / "tests" / "islands" / "hooked_trainer.py", algorithm, tmp_path)


@pytest.mark.slow
def test_the_program_of_the_manual_ends_and_resumes_with_one_right_model(tmp_path):
    manual = (ROOT / "examples" / "trainers" / "README.md").read_text().partition("## In another trainer")[2]
    (tmp_path / "train.py").write_text(re.search("```python(.*?)```", manual, re.DOTALL)[1])
    flags = re.search("`crossover-jax (.*) -- python train.py`", manual)[1].split()
    command = [sys.executable, "-m", "crossover_jax", *flags, "--", sys.executable, "train.py"]
    models = []
    for _ in range(2):
        subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, cwd=tmp_path, check=True)
        models += [pickle.loads((tmp_path / "runs" / name / "checkpoint").read_bytes())[1][0] for name in "ab"]
    np.testing.assert_array_equal(models, [models[0]] * 4)
    np.testing.assert_allclose(models[0], 1, atol=0.02)


@pytest.mark.tools
@pytest.mark.parametrize("trainer", ALGORITHMS)
def test_the_drill_in_a_released_trainer(trainer, tmp_path):
    drill(
        find_trainer_python(trainer),
        ROOT / "examples" / "trainers" / f"{trainer}_run.py",
        ALGORITHMS[trainer],
        tmp_path,
        in_pid_namespace if trainer == "maxtext" else list,
    )
