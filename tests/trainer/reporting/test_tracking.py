"""Rows of a run for Weights & Biases: the same as in metrics.jsonl, whatever happens to the service."""

import os
import subprocess
import sys

import pytest
from tensorboardX.proto.event_pb2 import Event, SessionLog

from crossover_jax.trainer import train
from crossover_jax.trainer.data.convert import read_tfrecord
from crossover_jax.trainer.reporting.report import TAGS, Events, Log
from crossover_jax.trainer.reporting.tracking import Wandb
from tests.trainer.helpers import Service, make_train_arguments, read_rows, small_config
from tests.trainer.run.set_ups import share_set_ups


def run(data_dir, workdir, service, monkeypatch, **changes):
    monkeypatch.setitem(sys.modules, "wandb", service)
    config = small_config(data_dir).copy_and_resolve_references()
    config.update(changes)
    train.train(config, workdir, wandb="gossip")
    return read_rows(workdir)


@pytest.mark.parametrize("first_step", [0, 20])
def test_a_run_that_returns_to_a_step_tells_tensorboard_to_drop_what_follows(first_step, tmp_path):
    Events(tmp_path, first_step).close()
    (path,) = tmp_path.iterdir()
    events = [Event.FromString(record) for record in read_tfrecord(path)]
    assert [x.step for x in events if x.session_log.status == SessionLog.START] == [first_step + 1]


@share_set_ups()
def test_the_service_has_the_rows_of_the_file_and_one_run_for_a_workdir(data_dir, tmp_path, monkeypatch):
    service = Service()
    rows = run(data_dir, tmp_path / "a", service, monkeypatch, steps=2, checkpoint={"every": 1})
    assert service.rows == [{TAGS.get(name, name): value for name, value in row.items()} for row in rows]
    assert service.is_finished
    run(data_dir, tmp_path / "a", service, monkeypatch, steps=2, checkpoint={"every": 1})  # already ended: no new row
    assert len(service.rows) == len(rows) == 2
    one, again = service.names
    assert (one["project"], one["name"], one["id"]) == ("gossip", "a", again["id"])
    assert one["config"]["num_workers"] == 8


def test_rows_of_steps_that_come_again_reach_the_service(tmp_path, monkeypatch):
    service = Service()
    monkeypatch.setitem(sys.modules, "wandb", service)
    for rows in ([(1, 2.0), (2, 9.0), (3, 99.0)], [(2, 1.5), (3, 1.0)]):  # before and after a rollback
        tracker = Wandb(tmp_path, {}, project="gossip", name="a", notes="")
        for step, loss in rows:
            tracker.add({"step": step, "train/loss": loss})
        tracker.close()
    assert {row["step"]: row["train/loss"] for row in service.rows} == {1: 2.0, 2: 1.5, 3: 1.0}
    assert service.axes == {"*": "step"}


def test_a_service_that_is_away_is_said_once_and_the_run_goes_on(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "wandb", Service(ConnectionError("no route")))
    (tmp_path / "metrics.jsonl").touch()
    log = Log(tmp_path, num_steps=2, wandb=Wandb(tmp_path, {}, project="gossip", name="a", notes=""))
    for step in (1, 2):
        log.write({"step": step})
    log.close()
    assert len(read_rows(tmp_path)) == 2
    assert capsys.readouterr().out.count("takes nothing, the run goes on: ConnectionError: no route") == 1


def test_without_the_library_nothing_is_begun(data_dir, tmp_path, monkeypatch):
    with pytest.raises(ValueError, match=r"^`--wandb` needs its library: `pip install wandb`, or leave it out; .*\.$"):
        run(data_dir, tmp_path / "a", None, monkeypatch)
    assert not (tmp_path / "a").exists()


@pytest.mark.tools
def test_the_real_library_takes_a_run_without_a_network(data_dir, tmp_path):
    pytest.importorskip("wandb", reason="optional: `pip install wandb`")
    command = [
        sys.executable,
        "-m",
        "experiments.train",
        *make_train_arguments(small_config(data_dir), tmp_path),
        "--wandb=gossip",
    ]
    done = subprocess.run(command, env=os.environ | {"WANDB_MODE": "offline"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert list((tmp_path / "run" / "wandb").glob("offline-run-*/*.wandb"))
