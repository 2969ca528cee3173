"""How the commands begin on machines with accelerators, for which mocks stand."""

import os
import subprocess
import sys

import jax
import pytest

from crossover_jax import trainer
from crossover_jax.backends import nccl
from crossover_jax.trainer.hardware.announcement import announce
from tests.trainer import line
from tests.trainer.run import small


@pytest.mark.parametrize(
    ("name", "given", "expected"),
    [
        ("NCCL_LAUNCH_ORDER_IMPLICIT", None, "1"),
        ("NCCL_LAUNCH_ORDER_IMPLICIT", "0", "0"),
        ("NCCL_COMM_SPLIT_SHARE_RESOURCES", None, "0"),
    ],
)
def test_nccl_gets_its_environment_unless_the_user_has_chosen(name, given, expected, tmp_path, monkeypatch):
    monkeypatch.delenv(name, raising=False)
    if given:
        monkeypatch.setenv(name, given)

    def start_backend():
        raise LookupError(os.environ.get(name))

    monkeypatch.setattr(jax, "devices", start_backend)
    with pytest.raises(LookupError, match=expected):
        trainer.train(trainer.load_config(), tmp_path)
    assert os.environ.get(name) == given


def test_an_old_nccl_is_named_at_once_and_stops_a_step_with_an_all_to_all(tmp_path, monkeypatch, capsys):
    def train(collective):
        keys = {"algorithm": "crossover_overlap", "crossover_overlap.collective": collective, "checkpoint.every": None}
        config = trainer.load_config(task=line.make_task, num_workers=4, batch_size=8, steps=1, **keys)
        trainer.train(config, tmp_path / collective, devices=jax.devices()[:4])

    monkeypatch.setattr(nccl, "read_version", lambda: (2, 27, 5))  # which PyTorch 2.9 installs
    train("ppermute")
    assert "got 2.27.5: run `pip install 'nvidia-nccl-cu12>=2.28'`" in small.warnings_in(capsys)[0]
    with pytest.raises(ValueError, match=r"NCCL must be 2\.28 or later for an all-to-all"):
        train("all_to_all")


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
