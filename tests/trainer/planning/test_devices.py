"""Any number of workers on any devices. The oracle is one device that simulates them all."""

import json
import os
import subprocess
import sys

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.data.host import available_cores
from crossover_jax.trainer.files.record import parse_record
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.devices import usable_devices, with_preset_sizes
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.stored import read_stored_settings, restore_plan
from tests.trainer.helpers import assert_same_bits, drop_timings, override_config, read_rows, sigterm_at, small_config

RESNET = {"model.name": "resnet8", "model.options": {"width": 2, "stem_stride": 2, "norm": "batch"}}


@pytest.mark.parametrize(
    ("keys", "num_devices", "expected"),
    [  # expected: devices, workers, batch
        ({}, 1, (1, 8, 256)),
        ({}, 2, (2, 8, 256)),
        ({}, 3, (3, 9, 252)),
        ({}, 6, (6, 6, 258)),
        ({}, 16, (16, 8, 256)),
        ({"batch_size": 120}, 3, (3, 6, 120)),
        ({"batch_size": 256}, 3, (2, 8, 256)),
        ({"num_workers": 8}, 6, (4, 8, 256)),
        ({"num_workers": 7}, 4, (1, 7, 259)),
        ({"num_workers": 2, "batch_size": 256}, 6, (4, 2, 256)),
        ({"inner.fsdp": 2}, 8, (8, 4, 256)),
        ({"simulate": "no"}, 4, (4, 4, 256)),
        ({"simulate": "yes"}, 3, (3, 8, 256)),
    ],
    ids=str,
)
def test_a_preset_follows_the_devices_and_a_given_number_takes_the_most_that_fit(keys, num_devices, expected, capsys):
    config = trainer.load_config(**keys)
    count = len(usable_devices(config, jax.devices()[:num_devices]))
    fitted = with_preset_sizes(config, count)
    assert (count, fitted.num_workers, fitted.batch_size) == expected
    said = capsys.readouterr().out
    assert (f"using {count} of {num_devices} devices" in said) == (count < num_devices)
    assert (f"num_workers is {fitted.num_workers} in place" in said) == (fitted.num_workers != config.num_workers)


def config_of(data_dir, **changes):
    return override_config(small_config(data_dir), **{"simulate": "auto", "steps": 4, "checkpoint__every": 2} | changes)


def assert_same_rows(rows, expected, rel=1e-4):
    for row, other in zip(drop_timings(rows), drop_timings(expected), strict=True):
        assert row == pytest.approx(other, rel=rel, abs=1e-5)


@pytest.mark.parametrize(
    ("changes", "num_devices"),
    [
        ({"algorithm": "crossover", "micro_batches": 2}, 2),
        pytest.param({"algorithm": "allreduce", **RESNET}, 4, marks=pytest.mark.slow),
        pytest.param({"algorithm": "outer", "outer.every": 2, "period": 2}, 4, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_run_has_the_rows_of_one_device_and_resumes_on_any(changes, num_devices, data_dir, tmp_path):
    config, devices = config_of(data_dir, **changes), jax.devices()[:num_devices]
    _, expected = trainer.train(config, tmp_path / "one", devices=devices[:1])
    state, rows = trainer.train(config, tmp_path / "shared", devices=devices)
    assert len(jax.tree.leaves(state)[0].sharding.device_set) == num_devices
    assert_same_rows(rows, expected)
    for name, first in (("same", devices), ("other", jax.devices()[:8])):
        with pytest.raises(trainer.Preempted):
            trainer.train(config, tmp_path / name, devices=first, on_step=sigterm_at(2))
        resumed, rows = trainer.train(config, tmp_path / name, devices=devices)
        assert_same_rows(rows, expected)
        if name == "same":
            assert_same_bits(resumed, state)


def test_a_stored_run_keeps_the_sizes_that_followed_its_first_devices():
    config = trainer.load_config()
    stored = as_json(with_preset_sizes(config, 3))
    record = parse_record({"config": stored, "given_values": {}, "provenance": {"devices of each process": "3 cpu"}})
    restored = restore_plan(make_request(config), read_stored_settings(record))
    count = len(usable_devices(restored, jax.devices()[:2]))
    resumed = with_preset_sizes(restored, count)
    assert (count, resumed.num_workers, resumed.batch_size) == (1, 9, 252)


@pytest.mark.slow
@pytest.mark.skipif(available_cores() < 2, reason="needs two cores")
@pytest.mark.parametrize(("algorithm", "is_cached"), [("crossover", True), ("sgp", False)])
def test_the_command_spreads_a_long_run_over_the_cores(algorithm, is_cached, data_dir, tmp_path):
    def run(name, steps, *more):
        flags = [f"--workdir={tmp_path / name}", f"--config.dataset.data_dir={data_dir}", f"--algorithm={algorithm}"]
        flags += ["--model=mlp", "--config.model.options={'hidden': (8,)}", f"--config.steps={steps}", *more]
        environment = {key: value for key, value in os.environ.items() if key != "JAX_NUM_CPU_DEVICES"}
        environment["CROSSOVER_JAX_CACHE"] = os.fspath(tmp_path / f"cache of {name}")
        command = [sys.executable, "-m", "crossover_jax", "train", *flags]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout

    assert "cores:" in run("long", 200)
    assert "cores:" not in run("alone", 200, "--config.simulate=yes")
    assert "cores:" not in run("short", 2)
    losses = [[row["train/loss"] for row in read_rows(tmp_path / name)] for name in ("long", "alone")]
    np.testing.assert_allclose(*losses, rtol=1e-2)
    assert bool(list((tmp_path / "cache of long").glob("compiled-*/jit_all_workers*"))) == is_cached
    assert json.loads((tmp_path / "long" / "config.json").read_text())["num_workers"] == 8


@pytest.mark.skipif(available_cores() < 2, reason="needs two cores")
def test_a_step_that_cannot_be_spread_over_the_cores_takes_one_device(tmp_path):
    (tmp_path / "task.py").write_text(
        """
import jax, numpy as np
from crossover_jax import trainer

def loss(variables, batch, *, key, train):
    jax.debug.callback(lambda: None, ordered=True)
    return ((batch - variables.params) ** 2).sum(1)

def make_task(config):
    data = np.ones((64, 8), np.float32)
    return trainer.Task(init=lambda key: jax.numpy.zeros(8), loss=loss, train_data=data, eval_data=data)
"""
    )
    flags = ["--task=task.py:make_task", "--config.num_workers=4", "--config.batch_size=64", "--config.steps=800"]
    environment = {key: value for key, value in os.environ.items() if key != "JAX_NUM_CPU_DEVICES"}
    command = [sys.executable, "-m", "crossover_jax", "train", "--workdir=run", *flags]
    printed = subprocess.check_output(command, env=environment, cwd=tmp_path, text=True)
    assert "cores: trying one device instead" in printed
    assert read_rows(tmp_path / "run")[-1]["eval/mean/loss"] < 0.5
