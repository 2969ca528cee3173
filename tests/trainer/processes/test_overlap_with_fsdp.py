"""The trainer on real text, in two processes with sharded workers, through the all-to-all that GPUs get."""

import contextlib
import os
import re
import subprocess

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.reading import restore
from crossover_jax.trainer.launch import job
from tests.trainer.helpers import read_rows
from tests.trainer.stand_in import wait_until

STEPS = 120
KEYS = {"algorithm": "crossover_overlap", "steps": STEPS, "batch_size": 24, "schedule.learning_rate": 0.004}
KEYS |= {"dataset.sequence": 16, "dataset.eval_split": "validation[0%:1%]", "eval_every": 100, "eval_workers": False}
KEYS |= {"model.options.num_layers": 1, "model.options.width": 16, "model.options.mlp_width": 32}
KEYS |= {"checkpoint.every": 20, "crossover_overlap.peers": 3}
KEYS["mean_rank"] = 0  # pure gossip has the same bits in two processes as in one


@contextlib.contextmanager
def two_processes(keys, workdir):
    flags = ["--config=lm", f"--workdir={workdir}", *(f"--config.{key}={value}" for key, value in keys.items())]
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(keys["num_workers"])}
    port = job.free_port()
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    started = [subprocess.Popen(job.command(flags, port, 2, i), env=environment, **output) for i in range(2)]
    try:
        yield started
    finally:
        for process in started:
            process.kill()
            process.communicate()


def assert_step_of_four_workers(before, after):
    """Three peers are all others, so x <- x + u + mean(y) − y. The state has u in bfloat16."""

    def check(x, last_update, new_x, update):
        lead = 1.2 * np.maximum(before.algorithm.correlation, 0).reshape(-1, *[1] * (x.ndim - 1))
        y = x + lead * last_update.astype(float)
        np.testing.assert_allclose(new_x - x - (y.mean(0) - y), update.astype(float), rtol=2**-8, atol=1e-6)

    jax.tree.map(check, before.params, before.algorithm.last_update, after.params, after.algorithm.last_update)


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "wire"), [(4, "float32"), (6, "int8")])
def test_a_killed_run_agrees_with_the_permutes_the_simulation_and_numpy(num_workers, wire, tmp_path, compiled_alike):
    keys = KEYS | {"num_workers": num_workers, "crossover_overlap.wire": wire}
    sharded = keys | {"inner.fsdp": 2}
    as_on_gpus = sharded | {"crossover_overlap.collective": "all_to_all"}
    with two_processes(as_on_gpus, tmp_path / "killed") as (first, _):
        wait_until(lambda: (tmp_path / "killed/checkpoints/20").exists() or first.poll() is not None)
    with two_processes(as_on_gpus, tmp_path / "killed") as (first, _):
        output, _ = first.communicate(timeout=600)
    assert first.returncode == 0, output
    assert 0 < int(re.search(r"after step (\d+)", output)[1]) < STEPS

    devices = jax.devices()[: 2 * num_workers]
    config = trainer.load_config("lm", **sharded | {"checkpoint.every": STEPS - 1})
    state, _ = trainer.train(config, tmp_path / "permutes", devices=devices)
    permutes, killed = (checkpoints.load_record(tmp_path / name, STEPS) for name in ("permutes", "killed"))
    assert killed.leaves == permutes.leaves
    if num_workers == 4:
        like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state)
        before = restore(tmp_path / "permutes", checkpoints.load_record(tmp_path / "permutes", STEPS - 1), like)
        assert_step_of_four_workers(*jax.device_get((before, state)))

    trainer.train(trainer.load_config("lm", **keys, simulate="yes"), tmp_path / "simulated", devices=devices[:1])
    loss, simulated = (read_rows(tmp_path / name)[-1]["eval/mean/loss"] for name in ("killed", "simulated"))
    # Each device cuts its own shards. So with six workers, FSDP gives a weight other peers and other blocks of int8.
    assert loss == pytest.approx(simulated, rel=1e-4 if num_workers == 4 else 1e-2)
    assert loss < 0.6 * np.log(256)
