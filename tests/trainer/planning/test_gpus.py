"""The preflight with XLA's compiler for GPUs."""

import importlib.util
import os
import subprocess
import sys

import jax
import ml_collections
import pytest
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.costs.compiled import traffic
from crossover_jax.trainer import preflight
from crossover_jax.trainer.hardware.gpus import GPUS
from crossover_jax.trainer.settings.loading import load_config
from tests.gpus import gpu_devices
from tests.trainer.planning.test_runs import MIB, linear_config, linear_task

pytestmark = pytest.mark.full_compilation
RING = [(device, (device + 1) % 4) for device in range(4)]


@pytest.mark.gpus
@pytest.mark.parametrize(
    ("operation", "collective", "share"),
    [
        ("reduce-scatter", lambda x: lax.psum_scatter(x, "worker", tiled=True), 3 / 4),
        ("all-gather", lambda x: lax.all_gather(x, "worker", tiled=True), 3),
        ("all-reduce", lambda x: lax.psum(x, "worker"), 2 * 3 / 4),
        ("all-to-all", lambda x: lax.all_to_all(x, "worker", 0, 0, tiled=True), 3 / 4),
        ("collective-permute", lambda x: lax.ppermute(x, "worker", RING), 1),
    ],
)
@pytest.mark.parametrize("sizes", [[64], [64, 128, 32, 16, 256, 8, 512]], ids=["alone", "combined"])
def test_every_collective_is_counted(operation, collective, share, sizes):
    mesh = Mesh(gpu_devices("h100:4"), "worker")
    arrays = [jax.ShapeDtypeStruct((4 * size,), "float32", sharding=NamedSharding(mesh, P("worker"))) for size in sizes]
    program = jax.shard_map(lambda x: list(map(collective, x)), mesh=mesh, in_specs=P("worker"), out_specs=P("worker"))
    # As in a real step, where they have something to overlap with.
    asynchronous = {"xla_disable_hlo_passes": "gpu-convert-async-collectives-to-sync"}
    text = jax.jit(program).lower(arrays).compile(asynchronous).as_text()
    assert f" {operation}-start(" in text
    (row,) = traffic(text, mesh)
    assert (row.operation, row.bytes_per_chip) == (operation, share * 4 * sum(sizes))


@pytest.mark.parametrize(
    ("array", "num_bytes"),
    [("u8[1,1000]{1,0}", 1000), ("u8[1,1000]{1,0:T(4,128)(4,1)}", 4096), ("u8[1000]{0:T(1024)(128)(4,1)}", 1024)],
)
def test_a_message_counts_with_the_padding_of_a_tpu_s_tiles(array, num_bytes):
    text = (
        f"ENTRY %main () -> () {{\n  %y = {array} collective-permute(%x), source_target_pairs={{{{0,1}},{{1,0}}}}\n}}"
    )
    (row,) = traffic(text, Mesh(jax.devices()[:2], "worker"))
    assert row.bytes_per_chip == num_bytes


@pytest.mark.gpus
@pytest.mark.parametrize("card", GPUS)
def test_the_compiler_accepts_each_card(card):
    sharding = NamedSharding(Mesh(gpu_devices(card), "x"), P())
    matrix = jax.ShapeDtypeStruct((512, 1024), "bfloat16", sharding=sharding)
    assert jax.jit(lambda x: x @ x.T).lower(matrix).compile().memory_analysis().argument_size_in_bytes == MIB


@pytest.fixture
def compile_once(monkeypatch):
    """For several preflights on one list of devices, which have most of their programs in common."""
    programs, original = {}, jax.stages.Lowered.compile

    def cached(lowered, options=None):
        key = lowered.as_text(), lowered.in_tree, lowered.out_tree
        if key not in programs:
            programs[key] = original(lowered, options)
        return programs[key]

    monkeypatch.setattr(jax.stages.Lowered, "compile", cached)


@pytest.mark.gpus
def test_simulated_workers_take_turns_where_a_card_is_too_small(compile_once, monkeypatch):
    devices = gpu_devices("h100")
    config = load_config("fashion_mnist", model="mlp", batch_size=2**16)
    config.model.options = ml_collections.ConfigDict({"hidden": (4096,)})
    together = preflight.preflight(config, devices)["needed_bytes_per_chip"]
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", str(0.8 * together / GPUS["h100"].memory_bytes))
    assert preflight.preflight(config, devices)["fits"]


@pytest.mark.gpus
def test_a_fit_needs_a_tenth_of_the_pool_to_spare(compile_once, monkeypatch):
    devices = gpu_devices("t4")
    needed = preflight.preflight(linear_config(), devices)["needed_bytes_per_chip"]
    for share, fits in ((0.89, True), (0.91, False)):
        monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", str(needed / share / GPUS["t4"].memory_bytes))
        findings = preflight.preflight(linear_config(), devices)
        assert findings["fits"] is fits
    assert "XLA_CLIENT_MEM_FRACTION=0.9" in findings["alternatives"][-1]


@pytest.mark.gpus
def test_a_users_algorithm_is_compiled():
    algorithm = lambda optimizer, num_workers: cj.crossover_sgd(optimizer, num_workers, wire="bfloat16")
    findings = preflight.preflight(load_config(task=linear_task, algorithm=algorithm), gpu_devices("l4:2x1"))
    for name in ("exchange", "step"):
        assert sum(row["bytes_per_worker"] for row in findings[name]["collectives"]) == 2 * MIB


@pytest.mark.gpus
def test_the_table_has_the_overlap_and_all_that_a_run_sends():
    config = load_config(task=linear_task, steps=10, batch_size=8, crossover={"during": True})
    findings = preflight.preflight(config, gpu_devices("h100:2x1"))
    assert findings["sent"]["sent_bytes/exchange"] == 10 * 4 * (MIB + 34 + 2 * 1024)  # with Adam's statistics
    assert findings["step"]["overlap"]["dependent"] == 1  # those statistics, which follow the gradient on GPUs
    table = preflight.as_table(findings)
    assert "100% of the bytes between workers" in table
    assert "collective-permute over worker, between hosts" in table


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.parametrize("name", ["allreduce", "hierarchical"])
def test_the_papers_resnet50_fits(name):
    config = importlib.import_module(f"experiments.configs.imagenet_resnet50_{name}").get_config()
    findings = preflight.preflight(config, gpu_devices("a100:8x8" if name == "hierarchical" else "a100:8x1"))
    assert findings["fits"]
    models_sent = sum(row["bytes_per_worker"] for row in findings["step"]["collectives"]) / (4 * 25_557_032)
    assert models_sent >= (2 * 7 / 8 if name == "allreduce" else 1)


@pytest.mark.tools
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_save_takes_the_host_memory_that_the_preflight_names():
    # glibc would keep up to a fifth more in freed chunks, as threads happen to run. A process's 4 GiB cover that.
    variables = os.environ | {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_THRESHOLD_": str(2**20)}
    command = [sys.executable, "-m", "benchmarks.save_memory", "--leaves=10"]
    printed = subprocess.check_output(command, env=variables, text=True)
    assert float(printed.split()[-1]) == pytest.approx(1, abs=0.1)
