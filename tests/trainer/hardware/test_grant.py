"""A job with accelerators that JAX does not find stops at once; a command on one host of a TPU slice takes the CPU."""

import contextlib
import importlib
import os
import re
import sys

import jax
import pytest

from crossover_jax.trainer import processes
from crossover_jax.trainer.hardware.grant import require_granted_accelerators
from tests.trainer.run import small

join = importlib.import_module("crossover_jax.trainer.processes.join")


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Sets the variables of a job and JAX's platforms. The machine's devices are the files in `tmp_path`."""
    before = jax.config.jax_platforms
    monkeypatch.setattr(join, "TPUS", (str(tmp_path / "accel*"),))
    monkeypatch.setattr(join, "ACCELERATORS", (*join.TPUS, str(tmp_path / "nvidia[0-9]*")))
    for name in list(os.environ):
        if name.startswith(("SLURM_", "KUBERNETES_", "CUDA_", "TPU_", "JAX_PLATFORMS")):
            monkeypatch.delenv(name)

    def set_up(variables, platforms=None, device=None):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        jax.config.update("jax_platforms", platforms)
        if device is not None:
            (tmp_path / device).touch()

    yield set_up
    jax.config.update("jax_platforms", before)


@pytest.mark.parametrize(
    ("variables", "platforms", "device", "grant"),
    [
        ({"SLURM_GPUS_ON_NODE": "8"}, None, None, "SLURM_GPUS_ON_NODE=8"),
        ({"SLURM_JOB_GPUS": "0"}, None, "nvidia0", "SLURM_JOB_GPUS=0"),  # an id, not a count
        ({"SLURM_STEP_GPUS": "2,3"}, "cuda,cpu", None, "SLURM_STEP_GPUS=2,3"),
        ({"KUBERNETES_SERVICE_HOST": "a"}, None, "accel0", "Kubernetes"),
        ({"CROSSOVER_JAX_GPUS": "8"}, None, "nvidia0", "GPUS=8"),
        ({"JAX_PLATFORMS": "cuda"}, "cuda", None, "JAX_PLATFORMS is cuda"),  # as Ray sets it
        ({"JAX_PLATFORMS": "cuda"}, "cuda,cpu", "nvidia0", "JAX_PLATFORMS is cuda,"),  # after `import islands`
    ],
)
def test_a_job_that_was_given_accelerators_stops_before_it_writes_anything(
    variables, platforms, device, grant, machine, tmp_path
):
    machine(variables, platforms, device)
    processes.choose_platform()
    with pytest.raises(ValueError, match=rf"{grant}.*{re.escape(sys.executable)}.*pip install 'crossover_jax\[cuda12"):
        small.train(tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("variables", "platforms", "device"),
    [
        ({"SLURM_GPUS_ON_NODE": "8", "JAX_PLATFORMS": "cpu"}, "cpu", "nvidia0"),
        ({"SLURM_GPUS_ON_NODE": "8", "CUDA_VISIBLE_DEVICES": ""}, None, "nvidia0"),
        ({"SLURM_JOB_ID": "7"}, None, "nvidia0"),  # the GPUs of its node are those of other jobs
        ({"SLURM_GPUS_ON_NODE": "0", "SLURM_JOB_GPUS": "0"}, None, "nvidia0"),  # a step without its job's GPU
        ({"KUBERNETES_SERVICE_HOST": "a", "CROSSOVER_JAX_GPUS": "8"}, None, None),
        ({"JAX_PLATFORMS": "cuda,cpu"}, "cuda,cpu", None),
        ({}, None, "nvidia0"),
    ],
)
def test_the_cpu_is_allowed_where_it_was_asked_for_or_nothing_was_given(variables, platforms, device, machine):
    machine(variables, platforms, device)
    assert require_granted_accelerators() is None


def test_a_job_whose_jax_has_found_its_gpus_goes_on(machine, monkeypatch):
    machine({"SLURM_GPUS_ON_NODE": "8"})
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert require_granted_accelerators() is None


@pytest.mark.parametrize(
    ("hosts", "start", "platforms"),
    [("a,b", "pass", "cpu"), (None, "__import__('time').sleep(600)", "cpu"), ("a", "pass", "tpu,cpu")],
)
def test_a_command_takes_the_cpu_where_the_tpu_would_wait_for_other_hosts(
    hosts, start, platforms, machine, tmp_path, monkeypatch, capsys
):
    """The JAX of a new process is a mock, whose `devices` does `start`."""
    (tmp_path / "libtpu.py").touch()
    (tmp_path / "jax.py").write_text(f"def devices(): {start}")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(join, "TPU_START_SECONDS", 0.5 if hosts is None else 600)
    monkeypatch.setenv("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    machine({"TPU_WORKER_HOSTNAMES": hosts} if hosts else {}, "tpu,cpu", "accel0")
    with contextlib.chdir(tmp_path):
        processes.share_accelerator()
    assert jax.config.jax_platforms == platforms
    assert ("several hosts" in capsys.readouterr().err) == (platforms == "cpu")
