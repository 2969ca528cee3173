"""Fine-tuning from Python."""

import copy
import json
import pickle

import pytest
import yaml

from crossover_jax import trainer
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.configs.config import is_open
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import make_request
from tests.cases import slow_except
from tests.finetuning.language import tiny
from tests.trainer import line, photos
from tests.trainer.helpers import assert_same_bits, drop_timings, read_rows, sigterm_at
from tests.trainer.run.set_ups import share_set_ups
from tests.trainer.run.test_python_entry import (
    KINDS,
    SMALL,
    files_of,
)


@pytest.fixture
def keys(request, tmp_path, monkeypatch):
    """The arguments of `load_config` for a small run of one kind of task."""
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    if request.param == "task":
        return SMALL | {"task": line.__file__}
    if request.param == "builtin":
        data = {"dataset.data_dir": str(request.getfixturevalue("data_dir")), "dataset.eval_split": "test[:16]"}
        return SMALL | data | {"model": "mlp", "model.options.hidden": (4,)}
    if request.param == "images":
        model = {"model": "mlp", "model.options.hidden": (4,)}
        return SMALL | model | {"data": str(photos.write(tmp_path / "photos", {"cat": 10, "dog": 10}))}
    rows = [json.dumps({"prompt": f"Double {n}", "completion": f" {2 * n}"}) for n in range(120)]
    (tmp_path / "rows.jsonl").write_text("\n".join(rows))
    files = {"model": str(tiny.write("llama", tmp_path / "base")), "data": str(tmp_path / "rows.jsonl")}
    return SMALL | files | {"lora": 2, "dataset.sequence": 64}


def as_flags(keys):
    short = ("task", "model", "data", "lora")
    return [f"--{key}={value}" if key in short else f"--config.{key}={value}" for key, value in keys.items()]


@pytest.mark.parametrize("keys", slow_except(KINDS, "task"), indirect=True)
def test_the_command_a_file_and_python_give_the_same_config_and_metrics(keys, tmp_path):
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(keys))
    _, rows = trainer.train(trainer.load_config(**keys), tmp_path / "python")
    for name, words in {"flags": as_flags(keys), "file": [f"--config={tmp_path / 'config.yaml'}"]}.items():
        command.main([*words, f"--workdir={tmp_path / name}"])
        assert (tmp_path / name / "config.json").read_text() == (tmp_path / "python" / "config.json").read_text()
        assert drop_timings(read_rows(tmp_path / name)) == drop_timings(rows)


@pytest.mark.parametrize("keys", slow_except(KINDS, "task", "images"), indirect=True)
def test_each_kind_of_task_trains_resumes_and_exports(keys, tmp_path):
    config = trainer.load_config(**keys)
    before = as_json(config)
    with share_set_ups():
        whole, rows = trainer.train(config, tmp_path / "whole")
        with pytest.raises(trainer.Preempted):
            trainer.train(config, tmp_path / "run", on_step=sigterm_at(2))
    resumed, _ = trainer.train(config, tmp_path / "run")
    assert_same_bits(resumed, whole)
    assert as_json(config) == before
    figures = trainer.export(tmp_path / "run", tmp_path / "model")
    assert figures.metrics["loss"] == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-4)
    assert "README.md" in files_of(tmp_path / "model")


def test_the_rate_of_adapters_does_not_depend_on_how_the_config_is_named(tmp_path):
    (tmp_path / "mine.py").write_text("from crossover_jax.trainer.configs.finetune import get_config")
    (tmp_path / "mine.yaml").write_text(f"base: {finetune.__file__}")
    for source in ("finetune", finetune.__file__, tmp_path / "mine.py", tmp_path / "mine.yaml"):
        assert make_request(trainer.load_config(source, lora=4)).schedule.learning_rate == 2e-4
        assert make_request(trainer.load_config(source)).schedule.learning_rate == 2e-5
        given = trainer.load_config(source, lora=4, schedule={"learning_rate": 2e-5})
        assert make_request(given).schedule.learning_rate == 2e-5


@pytest.mark.parametrize(
    "copied", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x)), lambda x: x.copy_and_resolve_references()]
)
def test_a_copy_knows_what_was_set_and_shares_nothing(copied):
    config = finetune.get_config().lock()
    config.inner.tensor = 1
    other = copied(config)
    assert [is_open(other, key) for key in ("inner.fsdp", "inner.tensor", "batch_size")] == [True, False, True]
    other.inner.fsdp = 2
    assert (is_open(other, "inner.fsdp"), is_open(config, "inner.fsdp"), config.inner.fsdp) == (False, True, 1)
    assert other.inner.is_locked
