"""Several processes use a compilation cache only if it is the same. Two real ones, whose CPUs stand in for GPUs."""

import json
import os
import subprocess
import sys

import pytest

from tests.trainer.launchers import free_port

# Prints, for each case, whether this process still has its cache after a run has opened its folder.
PROGRAM = """
import json, sys
import jax
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.run import Options, Run

port, index, cases = sys.argv[1], int(sys.argv[2]), json.loads(sys.argv[3])
processes.join(f"127.0.0.1:{port}", 2, index)
processes.avoid_cache_on_cpus = lambda: None
jax.config.update("jax_persistent_cache_min_compile_time_secs", 1000)
is_used = {}
for name, folders in cases.items():
    jax.config.update("jax_compilation_cache_dir", folders[index])
    with Run(default.get_config(), Options()) as run, run.setting_up(f"../runs/{name}"):
        is_used[name] = jax.config.jax_enable_compilation_cache and folders[index] is not None
print(json.dumps(is_used))
"""


@pytest.mark.slow
def test_a_cache_that_one_process_alone_would_hit_is_turned_off(tmp_path):
    cases = {
        "shared": ["../cache", "../cache"],
        "mounted elsewhere": ["../cache", "../link"],
        "one path on two disks": ["cache", "cache"],
        "only the first": ["../cache", None],
        "only the second": [None, "../cache"],
        "none": [None, None],
    }
    (tmp_path / "link").symlink_to("cache")
    port = free_port()
    started = []
    for index in range(2):
        (tmp_path / f"host-{index}").mkdir()
        command = [sys.executable, "-c", PROGRAM, str(port), str(index), json.dumps(cases)]
        environment = os.environ | {"JAX_NUM_CPU_DEVICES": "1"}
        started.append(
            subprocess.Popen(
                command, cwd=tmp_path / f"host-{index}", env=environment, stdout=subprocess.PIPE, text=True
            )
        )
    outputs = [process.communicate()[0] for process in started]
    for output in outputs:
        is_used = json.loads(output.splitlines()[-1])
        assert is_used == {name: name in ("shared", "mounted elsewhere") for name in cases}
    assert outputs[0].count("WARNING: compiled programs are not kept") == 3
    assert not list(tmp_path.rglob("shared.*"))
