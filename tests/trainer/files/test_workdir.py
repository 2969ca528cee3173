"""Where a run may write, and what a killed run leaves."""

import errno
import fcntl
import pathlib
import signal
import subprocess
import sys

import pytest
from etils import epath

from crossover_jax.trainer import export, train
from crossover_jax.trainer.files import storage
from experiments import figures, sweep
from tests.trainer.helpers import make_train_arguments, read_rows, read_scalars, small_config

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
def test_no_command_writes_to_a_url(url, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sweep, "load_study", lambda path: pytest.fail("begun"))
    with pytest.raises(SystemExit, match="error: `WORKDIR` must be a path of this machine"):
        export.main([url, "out"])
    with pytest.raises(SystemExit, match="error: `OUT` must be a path of this machine"):
        export.main(["run", url])
    for main, argument, argv in (
        (sweep.main, "--out", ["study.py", f"--out={url}"]),
        (figures.main, "--out", [f"--out={url}"]),
        (figures.main, "--results", [f"--results={url}", "--out=here"]),
    ):
        assert main(argv) == 1
        assert f"error: `{argument}` must be a path of this machine, got {url}" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


KILLED = """
import os, signal, sys
from crossover_jax.trainer.cli import train
def kill_in_the_fourth(step):
    if step.number == 4:
        os.kill(os.getpid(), signal.SIGKILL)
train.main(sys.argv[1:], on_step=kill_in_the_fourth)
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


def test_a_file_system_without_locks_gets_a_warning_and_no_lock_that_outlives_its_run(tmp_path, monkeypatch, capsys):
    def flock(*args):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", flock)
    runs = [storage.open_storage(tmp_path) for _ in range(2)]  # the first stands for one that was killed
    for run in runs:
        run.lock()
        assert "would not notice each other: Function not implemented" in capsys.readouterr().out
