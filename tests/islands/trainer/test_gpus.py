"""An island's preflight with XLA's compiler for GPUs."""

import dataclasses

import jax.numpy as jnp
import pytest

from crossover_jax.islands.trainer import preflight
from crossover_jax.trainer.settings.loading import load_config
from tests.gpus import gpu_devices
from tests.trainer.planning.test_gpus import compile_once  # noqa: F401  # a fixture
from tests.trainer.planning.test_runs import MIB, linear_config, linear_task

pytestmark = pytest.mark.full_compilation


@pytest.mark.gpus
def test_an_island_sends_nothing_in_its_step_and_holds_its_reference(compile_once):
    devices = gpu_devices("rtx4090")
    config = linear_config()
    config.update({"relative": False, "crossover": {"wire": "int4"}})
    plain = preflight.preflight(config, devices)
    config.relative = True
    narrow = preflight.preflight(config, devices)
    assert (plain["parameter_bytes_per_chip"], plain["step"]["collectives"]) == (4 * MIB, [])
    assert narrow["step"]["total_bytes_per_chip"] - plain["step"]["total_bytes_per_chip"] == 4 * MIB


@pytest.mark.gpus
@pytest.mark.parametrize(
    ("algorithm", "topology", "programs"),
    [
        ("crossover", "h100:2x2", {"pack", "add"}),
        pytest.param("diloco", "h100", {"read", "encode", "step", "write"}, marks=pytest.mark.slow),
    ],
)
def test_no_program_of_an_island_holds_a_large_leaf(algorithm, topology, programs):
    task = dataclasses.replace(linear_task(), init=lambda key: {"w": jnp.ones((1024, 2**17))})
    config = load_config(task=task, steps=2, batch_size=8, eval_batch_size=8, algorithm=algorithm)
    devices = gpu_devices(topology)
    config.inner.fsdp = len(devices)
    found = preflight.preflight(config, devices)
    assert set(found["synchronization"]["programs"]) >= programs | {"read_piece", "write_piece"}
    assert 0 < found["synchronization"]["temporary_bytes_per_chip"] < found["model_bytes"] / 4
    assert found["island_bytes_per_chip"] < found["model_bytes"]
