"""How the commands begin on machines with accelerators, for which mocks stand."""

import os
import subprocess
import sys

import jax
import pytest

from crossover_jax import trainer
from crossover_jax.backends.gpus import send_early
from crossover_jax.trainer.hardware.announcement import announce
from crossover_jax.trainer.hardware.environment import warn_of_single_queue
from tests.trainer import line
from tests.trainer.run import small

LAUNCH_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"


@pytest.mark.parametrize("given", [None, "0"])
def test_nccl_orders_its_launches_unless_the_user_has_chosen(given, tmp_path, monkeypatch):
    monkeypatch.delenv(LAUNCH_ORDER, raising=False)
    if given:
        monkeypatch.setenv(LAUNCH_ORDER, given)

    def start_backend():
        raise LookupError(os.environ.get(LAUNCH_ORDER))

    monkeypatch.setattr(jax, "devices", start_backend)
    with pytest.raises(LookupError, match=given or "1"):
        trainer.train(trainer.load_config(), tmp_path)
    assert os.environ.get(LAUNCH_ORDER) == given


@pytest.mark.parametrize(("queues", "token", "count"), [("1", True, 1), ("1", None, 0), ("8", True, 0)])
def test_a_single_queue_is_named_only_if_the_step_overlaps(queues, token, count, monkeypatch, capsys):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", queues)
    warn_of_single_queue(jax.jit(lambda x: send_early(jax.lax.sin, x, token)).lower(1.0).compile())
    assert len(small.warnings_in(capsys)) == count


def test_hosts_that_only_the_runtime_has_joined_are_refused_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 4)
    with pytest.raises(ValueError, match="pass --distributed=yes"):
        small.train(tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_two_plugins_for_cuda_are_named(tmp_path, monkeypatch, capsys):
    devices = jax.devices()
    for version in (12, 13):
        (tmp_path / f"jax_cuda{version}_plugin").mkdir()
        monkeypatch.syspath_prepend(tmp_path)
        announce(devices)
        assert ("pip uninstall jax-cuda12-plugin" in capsys.readouterr().out) == (version == 13)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "asks_for_it"),
    [("report run", False), ("export run model --evaluate=no", False), ("export run model", True)],
)
def test_report_and_export_work_while_a_run_holds_the_accelerator(words, asks_for_it, tmp_path):
    """As on a TPU host, the platform is mandatory and does not start."""
    small.train(tmp_path / "run", f"{line.__file__}:make_task", num_workers=2)
    command = [sys.executable, "-m", "crossover_jax", *words.split()]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"JAX_PLATFORMS": "busy,cpu"}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert ("the accelerator cannot be used" in done.stderr) == asks_for_it
