"""A cell's result is that of its command on today's files. The command is real, and only its training is a mock."""

import csv
import json
import os
import pathlib
import random
import shlex
import subprocess
import sys
import zlib

import numpy as np
import pytest

from crossover_jax.__main__ import main
from crossover_jax.sweeps import page, watch
from crossover_jax.topology.names import pool_of
from crossover_jax.trainer import user_code
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.configs.config import is_open
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.origins import origins_text
from tests.trainer.settings.resolving import resolve_without_task

TASK = """
import glob, pathlib
import numpy as np
import helper_of_task

def make_task():
    from package_of_task import late
    pathlib.Path("count.txt").write_text(str(int(pathlib.Path("count.txt").read_text()) + 1))
    shards = [pathlib.Path(path).read_text() for path in sorted(glob.glob("shards/*"))]
    return {version}, helper_of_task.VERSION, late.VERSION, np.load("table.npy").tolist(), shards
"""
GRAPHS = ["0 1\n1 2\n2 3\n3 0\n", "0 1\n0 2\n0 3\n"]


def write(name, text):
    pathlib.Path(name).parent.mkdir(exist_ok=True)
    pathlib.Path(name).write_text(text)


def write_shard(version):
    pathlib.Path("shards/b").unlink(missing_ok=True)
    if version:
        write("shards/b", "b")


# Each writes one of two versions of a file, which have the same size where they can.
FILES = {
    "task.py": lambda version: write("task.py", TASK.format(version=version)),
    "helper_of_task.py": lambda version: write("helper_of_task.py", f"VERSION = {version}"),
    "package_of_task/late.py": lambda version: write("package_of_task/late.py", f"VERSION = {version}"),
    "table.npy": lambda version: np.save("table.npy", [version]),
    "shards": write_shard,
    "texts": lambda version: write("texts/a.txt", str(version)),
    "graph.txt": lambda version: write("graph.txt", GRAPHS[version]),
    "config.yaml": lambda version: write("config.yaml", f"seed: 0\nadamw.b1: 0.{8 + version}\n"),
}
# The last two are the values that the keys have anyway, and setting them turns a rule off.
KEYS = ["--config.clip_norm=1", "--config.adamw.plain=True", "--config.batch_size=128", "--config.epochs=10"]
SHARED = "--task=task.py --data=texts --model=mlp --config=config.yaml --config.num_workers=4 --algorithm=gossip"
SWEEP = ["sweep", *SHARED.split(), "--grid=gossip.topology=graph.txt", "--workdir=sweep"]


def mock_train(config, workdir, **_):
    """Its loss is a checksum of all that a run's result depends on."""
    config = resolve_without_task(config)
    pool = pool_of(config.gossip.topology, config.num_workers)
    texts = [path.read_text() for path in pathlib.Path(config.dataset.data_dir).iterdir()]
    recipe = [is_open(config, key) for key in ("batch_size", "epochs")]
    facts = as_json(config), recipe, user_code.load(config.task, "task")(), pool.share.tolist(), texts
    row = {"step": 1, "wire_bytes_per_step": 1, "eval/mean/loss": zlib.crc32(repr(facts).encode())}
    pathlib.Path(workdir).mkdir(exist_ok=True)
    write(f"{workdir}/metrics.jsonl", json.dumps(row))
    write(f"{workdir}/config.json", json.dumps(as_json(config)))
    write(f"{workdir}/origins.json", origins_text(config))
    write(f"{workdir}/status.json", json.dumps({"outcome": "finished", "best": "-loss"}))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # which would miss an edit within a second
    monkeypatch.setattr("crossover_jax.sweeps.train.train", mock_train)
    monkeypatch.setattr(page, "_figures", lambda *_: [])
    monkeypatch.setattr(command, "join_processes", lambda *_, **__: None)
    write("count.txt", "0")
    write("shards/a", "a")
    for write_version in FILES.values():
        write_version(0)


def train(words):
    """As in a new process. Returns the error, if any."""
    with pytest.raises(SystemExit) as ending:
        sys.exit(main(words) or None)
    for name in [name for name in sys.modules if "_of_task" in name or name == "crossover_jax_task_task"]:
        del sys.modules[name]
    return ending.value.code


def missing_cells(capsys, *flags):
    capsys.readouterr()
    assert main([*SWEEP, *flags, "--commands"]) == 0
    return [shlex.split(line)[1:] for line in capsys.readouterr().out.splitlines()]


def reported_loss():
    assert main(["report", "sweep", "--out=table.csv"]) == 0
    with open("table.csv") as file:
        return float(next(csv.DictReader(file))["loss"])


def test_a_cell_is_trained_anew_exactly_when_something_has_changed(capsys):
    rng = random.Random(0)
    state = dict.fromkeys([*FILES, *KEYS], 0)
    losses = {}
    changes = rng.sample(list(state), len(state))
    for name in [None, *changes, None, *reversed(changes[-3:])]:
        if name is not None:
            state[name] = 1 - state[name]
        for file in FILES:  # the others get the same content, and a new time
            FILES[file](state[file])
        flags = [flag for flag in KEYS if state[flag]]
        cells = missing_cells(capsys, "--seeds=1", *flags)
        assert len(cells) == (repr(state) not in losses), name
        if cells:
            assert train(cells[0]) is None
            assert train([*cells[0][:-1], "--workdir=alone"]) is None
            loss = json.loads(pathlib.Path("alone/metrics.jsonl").read_text())["eval/mean/loss"]
            assert loss not in losses.values()  # so the change was one that matters
            losses[repr(state)] = loss
        else:
            assert main([*SWEEP, "--seeds=1", *flags]) == 0
        assert reported_loss() == losses[repr(state)], name


@pytest.mark.parametrize("name", FILES)
def test_a_cell_names_a_file_that_has_changed_since_its_arm_began(name, capsys):
    first, second = missing_cells(capsys, "--seeds=2")
    assert train(first) is None
    FILES[name](1)
    assert f"{name} must stay as it was" in train(second)
    assert main(["report", "sweep", "--out=table.csv"]) == 0
    assert f"Trained before the latest change of {name}: topology=graph.txt." in capsys.readouterr().out
    FILES[name](0)
    assert missing_cells(capsys, "--seeds=2") == [second]
    assert train(second) is None


@pytest.mark.parametrize("name", ["package_of_task/late.py", "table.npy", "texts"])
def test_a_cell_names_a_file_that_changes_after_its_own_start(name, capsys, monkeypatch):
    def train_after_an_edit(config, workdir, **_):
        subprocess.run("sleep 0.02; cp -R edited/. .", shell=True, check=True)  # by another process, as an editor is
        mock_train(config, workdir)

    os.makedirs("edited")
    with monkeypatch.context() as patch:
        patch.chdir("edited")
        FILES[name](1)
    first, second = missing_cells(capsys, "--seeds=2")
    assert train(first) is None
    monkeypatch.setattr("crossover_jax.sweeps.train.train", train_after_an_edit)
    assert f"{name} must stay as it was" in train(second)


def test_a_comment_in_a_config_and_a_move_of_the_project_change_nothing(tmp_path, capsys, monkeypatch):
    (cell,) = missing_cells(capsys, "--seeds=1")
    assert train(cell) is None
    write("config.yaml", "# as before\nadamw: {b1: 0.8}\nseed: 0\n")
    monkeypatch.chdir(tmp_path.rename(tmp_path.with_name(f"{tmp_path.name}-moved")))
    assert missing_cells(capsys, "--seeds=1") == []
    FILES["helper_of_task.py"](1)
    assert len(missing_cells(capsys, "--seeds=1")) == 1


def test_a_cell_that_was_trained_by_another_command_is_named(capsys):
    (cell,) = missing_cells(capsys, "--seeds=1")
    assert train([*cell, "--optimizer=adamw"]) is None
    reported_loss()
    assert "another setting of optimizer than its command: topology=graph.txt, seed 0." in capsys.readouterr().out


def test_seeds_that_differ_in_more_than_their_seed_are_named(capsys, monkeypatch):
    first, second = missing_cells(capsys, "--seeds=2")
    assert train(first) is None
    monkeypatch.setattr(watch, "versions", lambda versions=watch.versions: versions() | {"jax": "99", "code": "abc"})
    assert train(second) is None
    stored = pathlib.Path(second[-1].removeprefix("--workdir="), "config.json")
    stored.write_text(json.dumps(json.loads(stored.read_text()) | {"micro_batches": 2}))
    reported_loss()
    printed = capsys.readouterr().out
    assert "crossover_jax (abc), whose results may differ from this one's: topology=graph.txt, seed 1." in printed
    assert "different values of micro_batches for the seeds of: topology=graph.txt." in printed
    assert "different versions of jax." in printed
