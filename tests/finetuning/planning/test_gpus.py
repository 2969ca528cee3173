"""Language models, compiled for GPUs."""

import json
import subprocess
import sys

import pytest

from benchmarks import which_gpu
from benchmarks.which_gpu import Case
from crossover_jax.__main__ import main
from crossover_jax.trainer.hardware.gpus import GIB
from tests.gpus import compiler_environment, gpu_devices

pytestmark = pytest.mark.full_compilation


@pytest.mark.gpus
def test_the_command_shards_8b_over_a_host_and_refuses_it_on_one_card(tmp_path, capsys):
    """The layers are a loop, so the real size compiles as fast as a toy."""
    config = which_gpu.config_of(Case("8B", "full", ""), tmp_path)
    words = ["preflight", f"--model={config.model.name}", f"--data={config.dataset.data_dir}", "--json"]

    command = [sys.executable, "-m", "crossover_jax", *words, "--topology=h100:1x8"]
    done = subprocess.run(command, env=compiler_environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    findings = json.loads(done.stdout)
    assert (findings["fits"], findings["inside"]) == (True, {"fsdp": 8})
    assert 16 * 8.03e9 / 8 < findings["needed_bytes_per_chip"] < 30 * GIB
    sent = {row["operation"]: row["bytes_per_chip"] for row in findings["step"]["collectives"]}
    assert sent["reduce-scatter"] > 7 / 8 * 2 * 6.97e9  # the layers' gradients, in bfloat16 at least

    with pytest.raises(SystemExit) as ending:
        main([*words, "--topology=h100:1x1"])
    printed = capsys.readouterr()
    assert (ending.value.code, json.loads(printed.out)["fits"]) == (2, False)
    assert "--lora=16" in printed.err


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.parametrize("case", which_gpu.LAYOUTS[1:], ids=str)
def test_the_usual_runs_fit_with_default_flags(case, tmp_path):
    gpu_devices(case.topology)
    assert which_gpu.measure(case, tmp_path)["fits"]
