"""Under a real Ray. It probes the addresses of clouds, so it gets a network namespace with only a loopback."""

import importlib.util
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from tests.needs import skip_or_fail_in_ci

# All of Ray's processes end with their namespace.
ISOLATED = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
ISOLATED += ["sh", "-c", 'ip link set lo up && "$@"', "sh"]


@pytest.fixture
def isolated_python(tmp_path):
    if importlib.util.find_spec("ray") is None:
        skip_or_fail_in_ci("it needs the extra `ray`")
    if not shutil.which("unshare") or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        skip_or_fail_in_ci("a local Ray needs iproute2, and the right to make namespaces")
    shutil.copy(pathlib.Path(__file__).with_name("ray_driver.py"), tmp_path)

    def run(*words, **variables):
        with tempfile.TemporaryDirectory() as scratch:  # the path of a socket must be short
            env = os.environ | {"RAY_USAGE_STATS_ENABLED": "0", "RAY_TMPDIR": scratch, "HOME": scratch}
            env |= variables
            env["RAY_worker_niceness"] = "0"  # else they starve beside other tests
            env |= {"RAY_raylet_start_wait_time_s": "300", "RAY_agent_register_timeout_ms": "300000"}
            return subprocess.run([*ISOLATED, sys.executable, *words], cwd=tmp_path, env=env).returncode

    return run


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.tools
def test_two_workers_survive_sigkill_of_one_with_the_bits_of_an_undisturbed_run(isolated_python, tmp_path, capfd):
    assert isolated_python("ray_driver.py", "2", "undisturbed", "SIGKILL") == 0
    printed = "".join(capfd.readouterr())
    assert printed.count("undisturbed/workdir resumes it") == 1
    assert "Creating tmp directory" not in printed  # of orbax
    undisturbed, killed = (tmp_path / name / "workdir" for name in ("undisturbed", "SIGKILL"))
    assert read_lines(killed / "status.json")[0]["start"] in (10, 20)
    expected, record = (checkpoints.read_metadata(workdir, 40) for workdir in (undisturbed, killed))
    assert (record["num_workers"], record["leaves"]) == (2, expected["leaves"])  # with the checksum of each

    reports = read_lines(tmp_path / "undisturbed.jsonl")
    assert [report["checkpoint_step"] for report in reports if "checkpoint_step" in report] == [0, 10, 20, 30, 40]
    (result,) = read_lines(tmp_path / "SIGKILL.json")
    assert result["metrics"] == read_lines(killed / "metrics.jsonl")[-1] | {"checkpoint_step": 40}
    assert trainer.export(result["path"], tmp_path / "model").loss == result["metrics"]["eval/mean/loss"]


@pytest.mark.tools
def test_a_single_worker_saves_at_sigterm_and_a_complete_run_gives_its_result_again(isolated_python, tmp_path):
    """Ray takes reports more slowly than they come, so some are still waiting when the worker stops."""
    assert isolated_python("ray_driver.py", "1", "SIGTERM", "SIGTERM", RAY_TRAIN_HEALTH_CHECK_INTERVAL_S="4") == 0
    saves = [report for report in read_lines(tmp_path / "SIGTERM.jsonl") if "checkpoint_step" in report]
    assert 25 <= saves[3]["checkpoint_step"] < 30
    assert saves[-2] == saves[-1] == read_lines(tmp_path / "SIGTERM.json")[0]["metrics"]


@pytest.mark.tools
def test_each_worker_sees_the_gpus_that_ray_reserved_for_it(isolated_python, tmp_path):
    """Ray is told of three GPUs, and sets JAX up for CUDA. JAX finds none, and takes the CPU."""
    assert isolated_python("ray_driver.py", "2", "gpus", JAX_PLATFORMS="cpu,cuda", CUDA_VISIBLE_DEVICES="4,5,6") == 0
    workers = [read_lines(tmp_path / f"gpus-{index}.json")[0] for index in range(2)]
    assert [[worker["visible"]] for worker in workers] == [worker["reserved"] for worker in workers]
    assert sorted(worker["visible"] for worker in workers) == ["5", "6"]


@pytest.mark.tools
def test_a_worker_whose_jax_finds_no_gpu_names_the_install_line(isolated_python, capfd):
    assert isolated_python("ray_driver.py", "1", "gpus", JAX_PLATFORMS="cuda") == 1
    assert "finds no GPU or TPU: pip install 'crossover_jax[cuda12]'" in capfd.readouterr().err


@pytest.mark.tools
def test_ray_gets_every_evaluation_and_a_sample_of_the_other_records(isolated_python, tmp_path):
    assert isolated_python("ray_driver.py", "2", "records") == 0
    records = read_lines(tmp_path / "records/workdir/metrics.jsonl")
    reports = [report for report in read_lines(tmp_path / "records.jsonl") if "checkpoint_step" not in report]
    assert len(records) == 100
    assert reports == [record for record in records if record in reports]
    assert [report["step"] for report in reports if "eval/mean/loss" in report] == [40, 80, 100]
    assert len(reports) < len(records)  # each takes Ray two seconds


@pytest.mark.tools
@pytest.mark.parametrize("trial", ["preempted", "stopped"])
def test_a_notice_of_preemption_gives_one_save_and_costs_no_failure(trial, isolated_python, tmp_path):
    """`max_failures` is 0. In the trial "stopped", the user's `should_stop` reacts to the notice too."""
    assert isolated_python("ray_driver.py", "2", trial) == 0
    saves = [
        report["checkpoint_step"] for report in read_lines(tmp_path / f"{trial}.jsonl") if "checkpoint_step" in report
    ]
    [first, at_notice, last] = saves
    assert (first, last) == (0, 400)
    assert read_lines(tmp_path / trial / "workdir/status.json")[0]["start"] == at_notice >= 5


@pytest.mark.tools
@pytest.mark.parametrize("setting", ["checkpoint_config=CheckpointConfig(num_to_keep=1)", "storage_path='s3://a/b'"])
def test_ray_may_neither_delete_the_run_nor_put_it_where_orbax_cannot_save(setting, isolated_python, capfd):
    imports = "from ray.train import *; from crossover_jax.trainer import load_config, ray_trainer"
    call = f"ray_trainer(load_config(), scaling_config=ScalingConfig(), run_config=RunConfig({setting}))"
    assert isolated_python("-c", f"{imports}; {call}") == 1
    assert f"ValueError: `run_config.{setting.partition('=')[0]}` must" in capfd.readouterr().err


def test_without_ray_the_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ValueError, match=r"crossover_jax\[ray\]"):
        trainer.ray_trainer(trainer.load_config(), scaling_config=None)
