"""A user's task through the command, in several processes."""

import os
import pathlib
import subprocess
import sys

import jax
import numpy as np
import pytest

from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.model import read_model
from tests.trainer.helpers import lasting, read_rows

pytestmark = pytest.mark.slow

ROOT = pathlib.Path(__file__).parents[3]
STEPS = 200
# With weights, augmentation, and frozen and pretrained arrays. Once, a process kills itself after a checkpoint.
TASK = """
import os, pathlib, signal
import jax, numpy as np
from crossover_jax.trainer.task import Loss, Task, Variables

def preprocess(x, rng):
    fuse = pathlib.Path("fuse")
    if fuse.exists() and jax.process_index() == 1 and pathlib.Path("killed/checkpoints/20").exists():
        fuse.unlink(missing_ok=True)
        os.kill(os.getpid(), signal.SIGKILL)
    return x if rng is None else x + rng.normal(0, 0.1, 4)

def loss(variables, x, *, key, train):
    noise = 0.1 * train * jax.random.normal(key, x.shape)
    return Loss(((x + noise) @ (variables.frozen + variables.params) - x) ** 2, weight=x > 0)

def make_task():
    rng = np.random.default_rng(0)
    data = rng.normal(size=(300, 4))
    return Task(
        init=lambda key: jax.random.normal(key, (4, 4)), loss=loss, train_data=data[:256], eval_data=data[256:],
        preprocess=preprocess, frozen=rng.normal(size=(4, 4)), pretrained=Variables(np.zeros((4, 4))),
    )
"""


def launch(folder, *how, workdir):
    (folder / "mine.py").write_text(TASK)
    flags = ["--task=mine.py", f"--workdir={workdir}", f"--config.steps={STEPS}", "--config.batch_size=16"]
    flags += ["--config.checkpoint.every=20", "--config.checkpoint.keep=20", "--config.eval_every=100"]
    command = [
        sys.executable,
        "-m",
        "crossover_jax",
        "launch",
        *how,
        "--",
        *flags,
        "--config.schedule.learning_rate=0.1",
    ]
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_killed_run_of_two_processes_ends_with_the_bits_of_an_undisturbed_one(tmp_path):
    how = ("--processes=2", "--devices-per-process=1", "--restarts=1", "--grace=1")
    launch(tmp_path, *how, workdir="whole")
    (tmp_path / "fuse").touch()
    launch(tmp_path, *how, workdir="killed")
    assert not (tmp_path / "fuse").exists()
    whole, killed = (checkpoints.read_record(tmp_path / name, STEPS) for name in ("whole", "killed"))
    assert whole["num_workers"] == 2
    assert killed["leaves"] == whole["leaves"]
    assert lasting(read_rows(tmp_path / "killed")) == lasting(read_rows(tmp_path / "whole"))


def test_two_islands_end_with_one_model_that_has_learned_the_identity(tmp_path):
    launch(tmp_path, "--islands=2", workdir="run")
    a, b = (read_model(tmp_path / "run" / name)[2] for name in "ab")
    jax.tree.map(np.testing.assert_array_equal, a.params, b.params)
    np.testing.assert_allclose(a.frozen + a.params, np.eye(4), atol=0.15)
