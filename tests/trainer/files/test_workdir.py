"""Where a run may write, and what a killed run leaves."""

import pathlib
import re
import signal
import subprocess
import sys

import jax
import numpy as np
import pytest
from etils import epath

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, export, train
from crossover_jax.trainer.files import paths, storage
from tests.trainer.helpers import make_train_arguments, read_rows, read_scalars, small_config
from tests.trainer.run import small
from tests.trainer.test_evaluation import run_eval

ROOT = pathlib.Path(__file__).parents[3]


@pytest.fixture
def config(data_dir):
    return small_config(data_dir)


URLS = ["s3://bucket/run", "hdfs://host:9000/run", "file:///tmp/run"]


@pytest.mark.parametrize("url", [*URLS, pathlib.PurePath("s3://bucket/run"), epath.Path("s3://bucket/run")], ids=str)
def test_a_workdir_that_orbax_cannot_write_is_refused_at_once(url, config, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=r"^`workdir` must be a path of this machine or begin with gs://, got \w+:/"):
        train.train(config, url)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("url", URLS)
def test_no_command_writes_to_a_url(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="error: `WORKDIR` must be a path of this machine"):
        export.main([url, "out"])
    with pytest.raises(SystemExit, match="error: `OUT` must be a path of this machine"):
        export.main(["run", url])
    assert not list(tmp_path.iterdir())


KILLED = """
import os, signal, sys
from crossover_jax.trainer.cli import train
def kill_in_the_fourth(step):
    if step.number == 4:
        os.kill(os.getpid(), signal.SIGKILL)
train.main(sys.argv[1:], train=lambda *args, **options: train.train(*args, **options, on_step=kill_in_the_fourth))
"""


@pytest.mark.tools  # because it kills a process
@pytest.mark.usefixtures("compiled_alike")
def test_a_killed_run_leaves_every_row_to_tensorboard_too(config, tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", KILLED, *make_train_arguments(config, tmp_path), "--config.steps=6"], cwd=ROOT
    )
    assert done.returncode == -signal.SIGKILL
    rows = read_rows(tmp_path / "run")
    assert [row["step"] for row in rows] == [1, 2, 3]
    values = {(tag, row["step"]): value for row in rows for tag, value in row.items() if tag != "step"}
    assert read_scalars(tmp_path / "run") == pytest.approx(values, rel=1e-6)


def test_a_run_and_its_export_can_be_read_whatever_their_folders_are_called(tmp_path, capsys):
    folder = tmp_path / "lr[0.1]/**/día 1?/%41#\\{a}.__lock"
    expected, rows = small.train(tmp_path / "plain", "tests.trainer.line:make_task")
    small.train(folder / "run", "tests.trainer.line:make_task")
    resumed, _ = small.train(folder / "run", "tests.trainer.line:make_task")
    np.testing.assert_equal(*jax.device_get((resumed.params, expected.params)))
    trainer.export(folder / "run", folder / "[model]")
    assert run_eval(capsys, str(folder / "[model]"))["loss"] == pytest.approx(rows[-1]["eval/mean/loss"], abs=1e-4)


def test_a_save_that_cannot_be_read_is_no_success(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "SPECIAL", re.compile("^$"))
    with pytest.raises(checkpoints.NotSaved, match="manifest"):
        small.train(tmp_path / "lr[0.1]")
    assert not checkpoints.steps(tmp_path / "lr[0.1]")


@pytest.mark.parametrize("name", ["run/checkpoints", "run/checkpoints/6/", "run/checkpoints/7/a", "latest", "copy/6"])
def test_nothing_starts_inside_checkpoints(name, tmp_path):
    for record in (tmp_path / "run/checkpoints/6/record", tmp_path / "copy/6/record"):
        record.mkdir(parents=True)
        (record / "metadata").touch()
    (tmp_path / "run/metrics.jsonl").touch()
    (tmp_path / "latest").symlink_to("run/checkpoints/6")
    before = sorted(tmp_path.rglob("*"))
    for start in (storage.open_storage, lambda out: trainer.export(tmp_path / "run", out)):
        with pytest.raises(ValueError, match="must not be inside the checkpoints of a run"):
            start(tmp_path / name)
    assert sorted(tmp_path.rglob("*")) == before
    storage.open_storage(tmp_path / "checkpoints/6")  # a user's own folder of that name
