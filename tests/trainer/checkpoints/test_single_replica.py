"""Checkpoints that hold the mean of the workers."""

import math
import signal
import subprocess
import sys

import jax
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, export, preflight
from crossover_jax.trainer.checkpoints import saving
from crossover_jax.trainer.checkpoints.single_replica import check_algorithm, jit_average, make_replica
from crossover_jax.trainer.core.program import first_state
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.planning import storage
from crossover_jax.trainer.planning.table import as_table
from tests.trainer.checkpoints.small_runs import (
    STEP,
    WIDTH,
    assert_begins_from_mean,
    make_config,
    resume,
    set_up,
    store,
)
from tests.trainer.helpers import sigterm_at
from tests.trainer.launchers import ROOT

SINGLE = {"checkpoint.single_replica": True}
OVERLAP = {"algorithm": "crossover_overlap"}
MODEL_BYTES = 3 * WIDTH * WIDTH * 4
KILLED_RUN = """
import os, signal, jax
from crossover_jax import trainer
from tests.trainer.checkpoints.small_runs import make_config

def kill(step, folder):
    if step >= {step}:
        os.kill(os.getpid(), signal.SIGKILL)

trainer.train(make_config({keys}), {workdir!r}, devices=jax.devices()[:1], on_checkpoint=kill)
"""


def count_stored_bytes(workdir, step):
    arrays = [leaf["array"] for leaf in checkpoints.read_metadata(workdir, step)["leaves"].values()]
    return sum(math.prod(shape) * np.dtype(dtype).itemsize for shape, dtype in arrays)


@pytest.mark.parametrize(
    ("keys", "changes"),
    [
        (OVERLAP | {"relative": True, "inner.fsdp": 2}, {"num_workers": 3}),
        ({"algorithm": "diloco", "simulate": "yes"}, OVERLAP | {"num_workers": 12}),
        ({"algorithm": "sgp", "num_workers": 3}, {"num_workers": 1}),
    ],
    ids=["sharded", "simulated", "undivided"],
)
def test_any_workers_resume_from_a_checkpoint_as_small_as_allreduce_s(keys, changes, tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "SMALL_LEAF_BYTES", 0)  # orbax reads from the devices, as for a large model
    old = store(tmp_path, SINGLE | keys)
    assert count_stored_bytes(tmp_path, STEP) <= 1.1 * 3 * MODEL_BYTES
    new = resume(tmp_path, keys | changes)
    assert_begins_from_mean(new.state, old.state)
    assert new.config.checkpoint.single_replica


@pytest.mark.full_compilation
@pytest.mark.parametrize(("num_workers", "fsdp", "num_parts"), [(4, 2, 4), (8, 1, 8), (7, 1, 1)])
def test_equal_workers_keep_their_bits_and_no_device_gathers_them(num_workers, fsdp, num_parts):
    mesh = cj.make_mesh(num_workers, {"fsdp": fsdp}, devices=jax.devices()[: num_workers * fsdp])
    values = np.random.default_rng(0).normal(size=(1, 256, 64)).astype(np.float32)
    values[0, 0, 0] = np.inf
    leaf = jax.device_put(values.repeat(num_workers, 0), NamedSharding(mesh, P("worker", "fsdp")))
    mean = make_replica(TrainState(leaf, None, None)).params
    np.testing.assert_array_equal(mean, values)
    shard_bytes = values.nbytes // fsdp
    assert mean.addressable_shards[0].data.nbytes == shard_bytes // num_parts
    compiled = jit_average(leaf.sharding, mean.sharding, (1 / num_workers,) * num_workers).lower(leaf).compile()
    assert "all-gather" not in compiled.as_text()
    assert compiled.memory_analysis().temp_size_in_bytes < 3.5 * shard_bytes


@pytest.mark.parametrize("num_workers", [3, 4])
def test_an_outlier_of_diloco_is_left_out(num_workers):
    run = set_up({"algorithm": "diloco", "num_workers": num_workers})
    state = first_state(run.program, run.workers)
    changes = np.float32([1e4, 0.01, 0.02, 0.03])[:num_workers, None, None]
    replica = make_replica(state._replace(params=jax.tree.map(lambda leaf: leaf + changes, state.params)))
    np.testing.assert_allclose(replica.params["hidden"], state.params["hidden"][:1] + changes[1:].mean(), atol=1e-6)


@pytest.mark.parametrize("algorithm", ["diloco", pytest.param("sgp", marks=pytest.mark.slow)])
def test_an_export_is_the_model_that_the_run_evaluated(algorithm, tmp_path):
    config = make_config(SINGLE | {"algorithm": algorithm, "eval_every": 0.3})
    run, rows = tmp_path / "run", []
    with pytest.raises(trainer.Preempted):
        trainer.train(config, run, devices=jax.devices()[:4], on_step=sigterm_at(30), on_metrics=rows.append)
    best = export.export(run, tmp_path / "best", step="best", evaluate=True)
    assert best.loss == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-5)
    assert best.workers["consensus_distance"] == rows[-1]["consensus_distance"] > 0
    assert rows[-1]["checkpoint_bytes"] == count_stored_bytes(run, 30) // 4
    assert export.export(run, tmp_path / "last").loss < best.loss
    assert "consensus distance" not in (tmp_path / "last/README.md").read_text()  # no evaluation has measured it
    assert len(export.restore(run, "last").state.params["hidden"]) == 4
    with pytest.raises(ValueError, match="`--workers` must be 'mean' for step 30"):
        export.export(run, tmp_path / "worker", workers=1)


def test_preflight_names_the_key_and_the_size(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "LARGE_CHECKPOINT", 0)
    store(tmp_path, SINGLE)
    exact, single = (
        preflight.preflight(make_config(keys), jax.devices()[:4], exchange_only=True) for keys in ({}, SINGLE)
    )
    assert exact["single_replica_bytes"] == single["checkpoint_bytes"] == count_stored_bytes(tmp_path, STEP)
    assert "--config.checkpoint.single_replica=True" in as_table(exact)
    assert "single_replica" not in as_table(single)


def test_a_user_s_algorithm_with_its_own_model_is_refused():
    algorithm = cj.Algorithm(lambda params: params, lambda *_: None, model=lambda params, state: state)
    with pytest.raises(ValueError, match=r"single_replica` must be False for mine\.py:make"):
        check_algorithm(SINGLE | {"algorithm": "mine.py:make", "num_workers": 2}, algorithm)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [{"schedule.learning_rate": 0.02}, {"optimizer": "muon"}], ids=["adamw", "muon"])
def test_a_run_that_is_killed_three_times_ends_within_the_spread_of_seeds(optimizer, tmp_path):
    keys = SINGLE | OVERLAP | optimizer | {"num_workers": 8, "steps": 400, "checkpoint.every": 50}

    def train(folder, seed):
        _, rows = trainer.train(make_config(keys | {"seed": seed}), tmp_path / folder, devices=jax.devices()[:1])
        return rows[-1]["eval/mean/loss"]

    for step in (50, 150, 250):
        program = KILLED_RUN.format(step=step, keys=keys, workdir=str(tmp_path / "killed"))
        assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=False).returncode == -signal.SIGKILL
    losses = [train(f"seed_{seed}", seed) for seed in range(3)]
    assert 0 < abs(train("killed", 0) - losses[0]) < np.ptp(losses)
