"""What a run does about its devices. CPU devices stand in for accelerators, with a pool that the test gives them."""

import importlib
import json
import os

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, preflight, processes
from crossover_jax.trainer.checkpoints import omissions, replicas
from crossover_jax.trainer.hardware import announcement, cluster, memory
from crossover_jax.trainer.hardware.gpus import GPUS
from crossover_jax.trainer.reporting import utilization

WIDTH = 1024  # a matrix of 4 MiB; 12 MiB with Adam's moments
MIB = 2**20


@pytest.fixture
def set_pool(monkeypatch):
    def set_to(size):
        stats = lambda device: {"bytes_limit": size, "peak_bytes_in_use": 1000 + device.id}
        monkeypatch.setattr(memory, "memory_stats", stats)

    return set_to


def linear_task():
    examples = np.random.default_rng(0).standard_normal((32, WIDTH), np.float32)
    return trainer.Task(
        init=lambda key: {"w": jnp.eye(WIDTH)},
        loss=lambda variables, batch, key, train: jnp.square(batch["x"] @ variables.params["w"]).mean(1),
        train_data={"x": examples},
        eval_data={"x": examples},
    )


def linear_config(**keys):
    return trainer.load_config(task=linear_task, steps=2, batch_size=8, eval_batch_size=8, **keys)


def test_a_run_shards_as_the_preflight_does_and_reports_its_devices(set_pool, monkeypatch, tmp_path, capsys):
    devices = jax.devices()[:4]
    _, unsharded_rows = trainer.train(linear_config(), tmp_path / "unsharded", devices=devices)
    assert not {"mfu", "peak_memory_bytes"} & set(unsharded_rows[-1])
    capsys.readouterr()

    set_pool(24 * MIB)
    monkeypatch.setitem(utilization.PEAK_TERAFLOPS, "cpu", 2)
    state, rows = trainer.train(linear_config(), tmp_path / "run", devices=devices)
    printed = capsys.readouterr().out
    assert printed.startswith("devices: 4 x CPU, with a memory pool of 24 MiB per device\n")
    assert "inner.fsdp=4" in printed
    assert state.params["w"].addressable_shards[0].data.nbytes == MIB
    assert rows[-1]["eval/mean/loss"] == pytest.approx(unsharded_rows[-1]["eval/mean/loss"], rel=1e-5)
    assert rows[-1]["peak_memory_bytes"] == 1003
    assert rows[-1]["mfu"] == pytest.approx(6 * WIDTH**2 * rows[-1]["examples_per_second"] / (4 * 2e12))

    findings = preflight.preflight(linear_config(), devices)
    recorded = json.loads((tmp_path / "run" / "config.json").read_text())
    assert findings["layout"].items() <= recorded.items()
    assert findings["checkpoint_bytes"] == sum(leaf.nbytes for leaf in jax.tree.leaves(state))


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param({"algorithm": "diloco"}, id="diloco"),
        pytest.param({"algorithm": "outer", "outer.mix": "average"}, id="average", marks=pytest.mark.slow),
        pytest.param({"algorithm": "outer"}, id="gossip", marks=pytest.mark.slow),
    ],
)
def test_a_large_checkpoint_is_planned_with_the_outer_state_that_workers_share_once(keys, monkeypatch, tmp_path):
    monkeypatch.setattr(omissions, "LARGE", 0)
    config, devices = linear_config(), jax.devices()[:4]
    config.update_from_flattened_dict(keys | {"num_workers": 4, "steps": 4, f"{keys['algorithm']}.every": 3})
    state, _ = trainer.train(config, tmp_path, devices=devices)
    stored = replicas.deduplicate(state, checkpoints.read_metadata(tmp_path, 4)[replicas.KEY])
    planned = preflight.preflight(config, devices, exchange_only=True)["checkpoint_bytes"]
    assert planned == pytest.approx(sum(leaf.nbytes for leaf in jax.tree.leaves(stored)), rel=1e-3)


def test_a_step_that_exceeds_the_pool_is_refused_before_it_runs(set_pool, tmp_path):
    set_pool(13 * MIB)  # the state fits, but no gradient beside it
    with pytest.raises(ValueError, match=r"^this run does not fit: the step needs"):
        trainer.train(linear_config(), tmp_path, devices=jax.devices()[:1])


@pytest.mark.parametrize(
    ("hosts", "launcher_tasks", "expected"),
    [("aabb", "4", (2, 2)), ("aaaa", "4", (1, 4)), ("aaab", "4", (4, 1)), ("aaaa", "1", (4, 1))],
)
def test_the_processes_of_one_host_count_once(hosts, launcher_tasks, expected, monkeypatch):
    class Device:
        platform = device_kind = "cpu"
        memory_stats = dict

        def __init__(self, process_index):
            self.process_index = process_index

    reports = []
    for index, host in enumerate(hosts):
        monkeypatch.setattr(cluster.socket, "gethostname", lambda: host)
        reports.append([100 - index, *cluster._host_identity()])
    monkeypatch.setattr(processes, "fetch", lambda _: np.array(reports))
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", launcher_tasks)
    surveyed = cluster.survey([Device(index) for index in range(4)])
    assert (surveyed.num_hosts, surveyed.devices_per_host) == expected
    assert surveyed.pool_bytes == 97 * MIB


def test_a_cpu_beside_an_idle_accelerator_warns(monkeypatch, tmp_path, capsys):
    def announced():
        announcement.announce(jax.devices()[:1])
        return capsys.readouterr().out

    join = importlib.import_module("crossover_jax.trainer.processes.join")
    monkeypatch.setattr(join, "ACCELERATORS", (str(tmp_path / "nvidia[0-9]*"),))
    assert announced() == "devices: 1 x CPU\n"
    (tmp_path / "nvidia0").touch()
    assert "run without JAX_PLATFORMS=cpu" in announced()
    monkeypatch.delenv("JAX_PLATFORMS")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert "stays idle: pip install 'crossover_jax[cuda12]'" in announced()


@pytest.mark.parametrize("variable", [None, *memory.FRACTION_VARIABLES])
def test_the_pool_is_the_one_that_jax_is_told_to_take(variable, monkeypatch):
    from jaxlib.xla_client import generate_pjrt_gpu_plugin_options

    monkeypatch.setattr(os, "environ", {variable: "0.5"} if variable else {})
    planned = memory.compute_pool_bytes(GPUS["h100"])
    memory.enlarge_pool()
    fraction = generate_pjrt_gpu_plugin_options()["memory_fraction"]
    assert fraction == (0.5 if variable else 0.9)
    assert planned == int(fraction * GPUS["h100"].memory_bytes)
