"""Every algorithm with eight workers on four devices of two processes, against one device that simulates them."""

import os
import pathlib
import subprocess
import sys

import numpy as np
import pytest

from crossover_jax.trainer.launch.job import free_port

pytestmark = pytest.mark.tools

PROGRAM = """
import sys
import jax

jax.config.update("jax_cpu_collectives_implementation", "gloo")
jax.config.update("jax_traceback_in_locations_limit", 0)
jax.config.update("jax_disable_most_optimizations", True)
jax.config.update("jax_enable_x64", True)
port, process, path = sys.argv[1:]
if process != "alone":
    jax.distributed.initialize(f"127.0.0.1:{port}", 2, int(process), cluster_detection_method="deactivate")

import numpy as np
from jax.experimental.multihost_utils import process_allgather

import crossover_jax as cj
from tests.algorithms.test_algorithms import ALGORITHMS, train

workers = 8 if process == "alone" else cj.on_devices(8)
results = {}
for name in ALGORITHMS:
    leaves = jax.tree.leaves(train(name, workers, 4, np.float64)[:2])
    leaves = leaves if process == "alone" else process_allgather(leaves, tiled=True)
    results[name] = np.concatenate([np.ravel(leaf).astype(np.float64) for leaf in leaves])
np.savez(path, **results)
"""


def test_two_processes_give_the_results_of_one_device(tmp_path):
    port, names = str(free_port()), ("0", "1", "alone")
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2"}
    root = pathlib.Path(__file__).parents[2]
    commands = [[sys.executable, "-c", PROGRAM, port, name, tmp_path / name] for name in names]
    processes = [subprocess.Popen(command, env=environment, cwd=root) for command in commands]
    try:
        assert [process.wait(1100) for process in processes] == [0, 0, 0]
    finally:
        for process in processes:
            process.kill()
    with np.load(tmp_path / "0.npz") as actual, np.load(tmp_path / "alone.npz") as expected:
        assert len(expected) > 30
        for name in expected:
            np.testing.assert_allclose(actual[name], expected[name], rtol=1e-9, atol=1e-9, err_msg=name)
