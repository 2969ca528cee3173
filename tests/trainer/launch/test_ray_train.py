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
from tests.needs import unavailable

# All of Ray's processes end with their namespace.
ISOLATED = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
ISOLATED += ["sh", "-c", 'ip link set lo up && "$@"', "sh"]


@pytest.fixture
def isolated_python(tmp_path):
    if importlib.util.find_spec("ray") is None:
        unavailable("it needs the extra `ray`")
    if not shutil.which("unshare") or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        unavailable("a local Ray needs iproute2, and the right to make namespaces")
    shutil.copy(pathlib.Path(__file__).with_name("ray_driver.py"), tmp_path)

    def run(*words):
        with tempfile.TemporaryDirectory() as scratch:  # the path of a socket must be short
            env = os.environ | {"RAY_USAGE_STATS_ENABLED": "0", "RAY_TMPDIR": scratch, "HOME": scratch}
            env["RAY_worker_niceness"] = "0"  # else they starve beside other tests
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
    expected, record = (checkpoints.read_record(workdir, 40) for workdir in (undisturbed, killed))
    assert (record["num_workers"], record["leaves"]) == (2, expected["leaves"])  # with the checksum of each

    reports = read_lines(tmp_path / "undisturbed.jsonl")
    assert [report for report in reports if "checkpoint_step" not in report] == read_lines(
        undisturbed / "metrics.jsonl"
    )
    assert [report["checkpoint_step"] for report in reports if "checkpoint_step" in report] == [0, 10, 20, 30, 40]
    (result,) = read_lines(tmp_path / "SIGKILL.json")
    assert result["metrics"] == read_lines(killed / "metrics.jsonl")[-1] | {"checkpoint_step": 40}
    assert trainer.export(result["path"], tmp_path / "model").loss == result["metrics"]["eval/mean/loss"]


@pytest.mark.tools
def test_a_single_worker_saves_at_sigterm_and_a_complete_run_gives_its_result_again(isolated_python, tmp_path):
    assert isolated_python("ray_driver.py", "1", "SIGTERM", "SIGTERM") == 0
    saves = [report for report in read_lines(tmp_path / "SIGTERM.jsonl") if "checkpoint_step" in report]
    assert 25 <= saves[3]["checkpoint_step"] < 30
    assert saves[-2] == saves[-1] == read_lines(tmp_path / "SIGTERM.json")[0]["metrics"]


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
