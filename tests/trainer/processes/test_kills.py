"""A user's task through the command, in several processes, of which one gets SIGKILL."""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import threading
import time

import jax
import numpy as np
import psutil
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.model import read_model
from tests.cases import slow_except
from tests.trainer.helpers import drop_timings, read_rows

ROOT = pathlib.Path(__file__).parents[3]
STEPS = 200
# With weights, augmentation, and frozen and pretrained arrays. Its optimum makes frozen + params the identity.
TASK = """
import os, pathlib, signal, sys, threading, time
import jax, numpy as np
from crossover_jax.trainer.task import Loss, Task, Variables

FUSE, AWAY = pathlib.Path("fuse"), pathlib.Path("away")
DYING = threading.Lock()  # several threads read
num_read = 0

def last_saved_step():
    paths = pathlib.Path().glob("run/b/checkpoints/*")
    return max((int(path.name) for path in paths if path.name.isdigit()), default=0)

RESUMED_STEP = last_saved_step()

def die_once_after_a_checkpoint():
    if FUSE.exists() and pathlib.Path(FUSE.read_text()).exists():
        with DYING:
            FUSE.rename(AWAY)
            os.kill(os.getpid(), signal.SIGKILL)

def preprocess(x, rng):
    global num_read
    num_read += 1
    if jax.process_index() == 1 or "--name=b" in sys.argv:
        if RESUMED_STEP and AWAY.exists() and last_saved_step() > RESUMED_STEP:  # it reads data long before it joins
            AWAY.unlink(missing_ok=True)
        die_once_after_a_checkpoint()
    elif "--name=a" in sys.argv and (AWAY.exists() or (FUSE.exists() and num_read > 2000)):
        time.sleep(0.25)  # else it would end the run before b is back, or even before b has compiled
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
KEYS = {"task": "mine.py", "num_workers": 2, "steps": STEPS, "batch_size": 16, "eval_every": 100}
KEYS |= {"checkpoint.every": 20, "schedule.learning_rate": 0.1}
# Pure gossip has the same bits in two processes as in one. Gloo would add the exact means in another order.
OVERLAPPED = KEYS | {"algorithm": "crossover_overlap", "num_workers": 4, "crossover_overlap.peers": 3, "mean_rank": 0}
ALGORITHMS = {
    "crossover": KEYS | {"algorithm": "crossover"},
    "overlapped": OVERLAPPED | {"crossover_overlap.collective": "all_to_all"},
    "overlapped permutes": OVERLAPPED | {"crossover_overlap.peers": 1},
    # The first checkpoint lies within a period, while means are in flight.
    "streamed diloco": KEYS | {"algorithm": "diloco", "diloco.stream": True, "diloco.every": 8},
}


@pytest.fixture(autouse=True)
def _beside_the_task(tmp_path, monkeypatch, compiled_alike):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(TASK)


def launch(how, workdir, keys, *flags):
    """The output of the launcher and of its processes."""
    settings = [f"--{key}={x}" if key == "task" else f"--config.{key}={x}" for key, x in keys.items()]
    command = [sys.executable, "-m", "crossover_jax", "launch", *how, "--restarts=1", "--grace=1"]
    command += ["--", f"--workdir={workdir}", *settings, *flags]
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def assert_is_the_optimum(variables):
    np.testing.assert_allclose(variables.frozen + variables.params, np.eye(4), atol=0.15)


@pytest.mark.parametrize("algorithm", slow_except(ALGORITHMS, "overlapped", "streamed diloco"))
def test_a_killed_run_of_two_processes_ends_with_the_bits_of_an_undisturbed_one(algorithm, tmp_path):
    keys = ALGORITHMS[algorithm]
    trainer.train(trainer.load_config(**keys), "whole", devices=jax.devices()[: keys["num_workers"]])
    (tmp_path / "fuse").write_text("killed/checkpoints/20")
    output = launch(["--processes=2", f"--devices-per-process={keys['num_workers'] // 2}"], "killed", keys)
    assert "killed by SIGKILL" in output
    assert 0 < int(re.search(r"after step (\d+)", output)[1]) < STEPS  # a run that began anew would have these bits too
    whole, killed = (checkpoints.read_metadata(tmp_path / name, STEPS) for name in ("whole", "killed"))
    assert "2 processes" in output
    assert killed["leaves"] == whole["leaves"]
    expected = drop_timings(read_rows(tmp_path / "whole"))
    if keys["num_workers"] > 2:  # Gloo adds the workers' mean in another order than one process does
        expected[-1]["eval/mean/loss"] = pytest.approx(expected[-1]["eval/mean/loss"], rel=1e-4)
        for key in ("consensus_distance", "eval/consensus/"):  # from that mean
            expected[-1][key] = pytest.approx(expected[-1][key], rel=1e-6)
    assert drop_timings(read_rows(tmp_path / "killed")) == expected
    assert_is_the_optimum(read_model(tmp_path / "killed")[2])


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "rank", "models"), [(4, None, 0.31), (32, 9, 0.83)])
def test_processes_take_the_advice_and_keep_it_after_a_kill_and_in_one_process(num_workers, rank, models, tmp_path):
    keys = {"steps": 60, "checkpoint.every": 20, "checkpoint.keep": 3, "batch_size": max(16, num_workers)}
    keys |= {"algorithm": "crossover_overlap"} if rank else {}
    how = ["--processes=2" if rank else "--processes=4"]
    flags = ["--config=lm", f"--num_workers={num_workers}"]  # on the text of Python's library
    launch(how, "whole", keys, *flags)
    whole = checkpoints.read_metadata(tmp_path / "whole", 60)
    assert [whole["config"][key] for key in ("mean_rank", "optimizer")] == [rank, "gossip_adamw"]
    last = read_rows(tmp_path / "whole")[-1]
    assert last["bits_per_byte"] < 5  # guessing takes 8
    assert last["sent_bytes/exchange"] / 60 < models * 4 * 151_872

    def kill_a_process_after_a_checkpoint():
        while not (tmp_path / "killed" / "checkpoints" / "20").exists():
            time.sleep(0.01)
        # Earlier tests may have left servers running.
        (launcher,) = (child for child in psutil.Process().children() if "launch" in child.cmdline())
        launcher.children()[-1].kill()

    threading.Thread(target=kill_a_process_after_a_checkpoint, daemon=True).start()
    assert "killed by SIGKILL" in launch(how, "killed", keys, *flags)
    assert checkpoints.read_metadata(tmp_path / "killed", 60)["leaves"] == whole["leaves"]

    shutil.rmtree(tmp_path / "killed" / "checkpoints" / "60")
    config = trainer.load_config("lm", num_workers=num_workers, **keys)
    _, rows = trainer.train(config, "killed", devices=jax.devices()[: 2 if rank else 4])
    assert checkpoints.read_metadata(tmp_path / "killed", 60)["config"]["algorithm"] == "crossover_overlap"
    assert rows[-1]["bits_per_byte"] == pytest.approx(last["bits_per_byte"], rel=1e-3)
