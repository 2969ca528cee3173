"""A pretrained classifier takes steps in proportion to its weights, and keeps its statistics."""

import json

import jax
import numpy as np
import pytest
import safetensors.numpy

from crossover_jax import trainer
from crossover_jax.trainer.core.optimizers import optimizer_at
from crossover_jax.trainer.settings.checks import as_json, complete_recorded_values
from tests.finetuning.images import resnets
from tests.trainer import photos
from tests.trainer.helpers import sigterm_at
from tests.trainer.planning.test_fitting import ONE_DEVICE, resolved


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    data = photos.write(tmp_path / "photos", {"cat": 9, "dog": 9})
    return {"model": resnets.write_one_block(tmp_path / "base"), "data": data}


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, (True, "frozen")),
        ({"model.options.norm": "batch"}, (True, "batch")),
        ({"model.options.bn_groups": 2}, (True, None)),
        ({"schedule.learning_rate": 1e-5}, (True, "frozen")),
        ({"schedule.learning_rate": 1e-2}, (True, "frozen")),
        ({"schedule.learning_rate": 1e-4, "relative_steps": True}, (True, "frozen")),
        ({"optimizer": "sgd"}, (False, None)),
        ({"relative_steps": False}, (False, None)),
        ({"model": "resnet8"}, (False, None)),
    ],
    ids=str,
)
def test_given_values_win_and_stored_runs_keep_theirs(keys, expected, files):
    config = resolved(ONE_DEVICE, **files | keys)
    assert (config.relative_steps, config.model.options.get("norm")) == expected
    assert as_json(resolved(ONE_DEVICE, as_json(config), **files | keys)) == as_json(config)


def test_a_run_from_before_the_key_goes_on_without_it(files):
    stored = as_json(resolved(ONE_DEVICE, **files, relative_steps=False))
    assert as_json(resolved(ONE_DEVICE, stored, **files)) == stored


@pytest.mark.parametrize(
    ("keys", "began_with"),
    [
        ({}, {"schedule.learning_rate": 1e-3, "step_factor": 1.0}),
        ({"schedule.learning_rate": 1e-4}, {"relative_steps": False, "step_factor": 1.0}),
    ],
)
def test_a_run_of_version_0_5_keeps_the_length_of_its_steps(keys, began_with, files, tmp_path):
    expected = as_json(resolved(ONE_DEVICE, **files | keys | began_with))
    stored = {key: value for key, value in expected.items() if key != "step_factor"}
    assert as_json(resolved(ONE_DEVICE, complete_recorded_values(stored), **files | keys)) == expected
    (tmp_path / "copy.json").write_text(json.dumps(stored))
    assert as_json(resolved(ONE_DEVICE, config=tmp_path / "copy.json")) == expected


def test_adam_s_first_step_is_ten_times_the_rate_times_the_size_of_the_weights(files):
    params = {"fc": {"kernel": np.full(4, 3.0)}, "stem": {"kernel": np.array([3.0, 4.0]), "bias": np.zeros(2)}}
    optimizer = optimizer_at(resolved(ONE_DEVICE, **files), 0.01)
    steps, _ = optimizer.update(jax.tree.map(np.ones_like, params), optimizer.init(params), params)
    np.testing.assert_allclose(steps["fc"]["kernel"], -0.1, rtol=1e-4)
    np.testing.assert_allclose(steps["stem"]["kernel"], -0.1 * np.sqrt(12.5), rtol=1e-4)
    np.testing.assert_allclose(steps["stem"]["bias"], -0.1 * 1e-3, rtol=1e-4)


def test_the_export_of_a_resumed_run_is_near_its_base_and_has_its_statistics(files, tmp_path, capsys):
    config = trainer.load_config(**files, steps=3, simulate="yes")
    with pytest.raises(trainer.Preempted):
        trainer.train(config, tmp_path / "run", on_step=sigterm_at(2))
    assert "recipe: relative_steps=True" in capsys.readouterr().out
    trainer.train(config, tmp_path / "run")
    trainer.export(tmp_path / "run", tmp_path / "out")
    before, after = (safetensors.numpy.load_file(tmp_path / name / "model.safetensors") for name in ("base", "out"))
    for name in before:
        if "running" in name:
            np.testing.assert_array_equal(after[name], before[name])
        elif "convolution" in name:
            assert 0 < np.linalg.norm(after[name] - before[name]) < 3e-3 * np.linalg.norm(before[name]), name
