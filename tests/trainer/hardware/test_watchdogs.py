"""XLA gets the watchdogs that it knows, and the user's own flags stay."""

import os
import subprocess
import sys

import jaxlib.version
import pytest

from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.processes import changes

HOST, DEVICE = "--xla_gpu_execution_terminate_timeout", "--xla_gpu_device_execution_terminate_timeout"


@pytest.mark.parametrize(
    ("version", "seconds", "given", "expected"),
    [
        ((0, 10, 2), "60", None, f"{HOST}=60s"),
        ((0, 12, 1), "60", None, f"{HOST}=60s {DEVICE}=60s"),
        ((0, 12, 1), "60", f"{HOST}=inf", f"{HOST}=inf {DEVICE}=60s"),
        ((0, 12, 1), "0", None, None),
    ],
)
def test_the_flags_follow_the_version_and_end_with_the_run(version, seconds, given, expected, monkeypatch):
    monkeypatch.setattr(jaxlib.version, "__version_info__", version)
    monkeypatch.setenv("CROSSOVER_JAX_WATCHDOG", seconds)
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    if given:
        monkeypatch.setenv("XLA_FLAGS", given)
    with changes.scope():
        prepare_gpus()
        prepare_gpus()  # the command calls it, and then `train`
        assert os.environ.get("XLA_FLAGS") == expected
    assert os.environ.get("XLA_FLAGS") == given


def test_what_is_no_number_of_seconds_is_refused(monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_WATCHDOG", "2h")
    with changes.scope(), pytest.raises(ValueError, match="whole number of seconds, got '2h'"):
        prepare_gpus()


PROGRAM = """
import jax
from crossover_jax.trainer.hardware.environment import prepare_gpus
prepare_gpus()
jax.jit(lambda x: x + 1)(1)
"""


@pytest.mark.gpus  # so that it runs on both ends of the range of JAX
def test_the_installed_xla_takes_them(tmp_path):
    variables = {"CROSSOVER_JAX_WATCHDOG": "60", "XLA_FLAGS": f"--xla_dump_to={tmp_path}", "JAX_PLATFORMS": "cpu"}
    subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ | variables, check=True)
    options = next(tmp_path.glob("*debug_options*")).read_text()
    assert options.count('execution_terminate_timeout: "60s"') == 1 + (jaxlib.version.__version_info__ >= (0, 12, 1))
