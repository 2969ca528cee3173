"""The trainer from Python does what the command does."""

import inspect
import json
import logging
import signal
import subprocess
import sys

import hypothesis
import jax
import numpy as np
import pytest
import yaml
from hypothesis import strategies as st

from crossover_jax import trainer
from crossover_jax.migrations.configs import NEW_DEFAULTS
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.data.examples import as_split
from crossover_jax.trainer.settings.checks import as_json, config_of, flat_settings
from crossover_jax.trainer.settings.request import make_request
from tests.trainer import line
from tests.trainer.helpers import assert_same_bits, sigterm_at

SMALL = {"steps": 3, "num_workers": 2, "batch_size": 8, "eval_batch_size": 8, "simulate": "yes", "log_every": 1}
KINDS = ["task", "builtin", "images", "language"]


def files_of(folder):
    return sorted(path.name for path in folder.iterdir())


def test_a_task_as_an_object_is_the_task_of_its_file_and_leaves_the_process_as_it_was(tmp_path):
    expected, rows = trainer.train(trainer.load_config(task=line.__file__, **SMALL), tmp_path / "file")
    handler = logging.FileHandler(tmp_path / "user.log")
    logging.getLogger().addHandler(handler)
    before = list(logging.getLogger().handlers), signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)
    try:
        task = line.make_task()
        state, _ = trainer.train(trainer.load_config("task", **SMALL), tmp_path / "object", task=task)
        after = list(logging.getLogger().handlers), signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)
    finally:
        logging.getLogger().removeHandler(handler)
        handler.close()
    assert after == before
    assert_same_bits(state, expected)
    figures = trainer.export(tmp_path / "object", tmp_path / "model", task=task)
    assert figures.metrics["loss"] == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-5)


@pytest.mark.usefixtures("compiled_alike")
def test_a_program_with_its_own_flags_and_experiments_imports_little_and_trains(tmp_path):
    program = f"""
import importlib.util, sys
from absl import app, flags
flags.DEFINE_string("config", None, "")
flags.DEFINE_string("workdir", None, "")
from crossover_jax.trainer import *
assert not {{"tensorflow_datasets", "matplotlib"}} & set(sys.modules)
from experiments.train import MINE

def main(argv):
    _, rows = train(load_config(task={line.__file__!r}, **{SMALL}), flags.FLAGS.workdir)
    print(flags.FLAGS.config, MINE, rows[-1]["step"])
app.run(main)
"""
    (tmp_path / "experiments").mkdir()
    (tmp_path / "experiments" / "__init__.py").touch()
    (tmp_path / "experiments" / "train.py").write_text("MINE = 7")
    words = [sys.executable, "-c", program, "--config=mine", "--workdir=run"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.startswith("devices: 1 x CPU\nthis run is in run; --workdir=run resumes it\n"), done.stderr
    assert done.stdout.endswith("mine 7 3\n"), done.stderr


def test_train_and_export_are_functions_and_the_modules_of_their_paths():
    for name in ("train", "export"):
        assert getattr(trainer, name) is sys.modules[f"crossover_jax.trainer.{name}"]
    assert inspect.signature(trainer.train) == inspect.signature(trainer.train.train)
    assert [*inspect.signature(trainer.export).parameters][:3] == ["workdir", "out", "task"]  # an extension adds more


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"step": 3}, "steps"),
        ({"learning_rate": 0.1}, r"schedule\.learning_rate"),
        ({"steps": "many"}, "steps"),
        ({"config": "absent.yaml"}, "must be a file that can be read"),
        ({"sgd": {"momentum": 0.5}, "sgd.momentum": 0.6}, "twice"),
    ],
)
def test_a_mistake_raises_instead_of_exiting(arguments, message):
    with pytest.raises(ValueError, match=message):
        trainer.load_config(**arguments)


# Open keys


@pytest.mark.parametrize(("loaded", "later", "rate"), [(None, 4, 2e-4), (4, None, 2e-5)])
@pytest.mark.finetuning
def test_the_rate_follows_a_rank_that_is_set_afterwards(loaded, later, rate):
    config = trainer.load_config("finetune", lora=loaded)
    config.lora.rank = later
    assert make_request(config).schedule.learning_rate == rate


def test_a_stored_run_keeps_what_it_began_with_unless_the_user_says_otherwise(tmp_path):
    def suggesting(rate):
        config = trainer.load_config(task=line.make_task, **SMALL)
        config.suggest("schedule.learning_rate", rate)
        return config

    whole, _ = trainer.train(suggesting(0.01), tmp_path / "whole")
    with pytest.raises(trainer.Preempted):
        trainer.train(suggesting(0.01), tmp_path / "run", on_step=sigterm_at(1))
    explicit = suggesting(0.5)
    explicit.schedule.learning_rate = 0.5
    with pytest.raises(ValueError, match=r"schedule\.learning_rate is 0\.01, not 0\.5"):
        trainer.train(explicit, tmp_path / "run")
    assert_same_bits(jax.device_get(trainer.train(suggesting(0.5), tmp_path / "run")[0]), whole)


def values_for(key):
    group, _, name = key.rpartition(".")
    kind = (default.get_config()[group] if group else default.get_config()).get_type(name)
    words = st.text(st.characters(categories=["L", "N", "P", "Zs"]), min_size=1).filter(lambda word: word != "None")
    return {int: st.integers(1, 2**40), float: st.floats(1e-12, 1e12), bool: st.booleans(), str: words}[kind]


# These choose a shipped config, exclude each other, or are paths.
PLAIN_KEYS = sorted(set(flat_settings(default.get_config())) - {"task", "algorithm", "link", "epochs", "model.name"})
# Read as a stored run's, these can change by migration.
PLAIN_KEYS = [key for key in PLAIN_KEYS if key not in NEW_DEFAULTS]


@hypothesis.settings(max_examples=5)
@hypothesis.given(st.data())
def test_a_config_survives_flags_files_and_records(tmp_path_factory, data):
    names = data.draw(st.lists(st.sampled_from(PLAIN_KEYS), min_size=5, max_size=20, unique=True))
    values = {key: data.draw(values_for(key)) for key in names}
    config = make_request(trainer.load_config("fashion_mnist", **values))
    settings = as_json(config)
    assert {key: settings[key] for key in values} == values
    assert as_json(config_of(settings)) == settings
    folder = tmp_path_factory.mktemp("round_trip")
    for name, text in {"config.json": json.dumps(settings), "config.yaml": yaml.safe_dump(settings)}.items():
        (folder / name).write_text(text)
        assert as_json(make_request(trainer.load_config(folder / name))) == settings


@pytest.mark.parametrize(
    ("key", "earlier"),
    [
        *((key, False) for key in ("crossover.all_pairs", "crossover_overlap.all_pairs", "diloco.refuse_outliers")),
        *(("crossover_overlap.peers", 3), ("gossip_adamw.b2", 0.99), ("oracle_adamw.b2", 0.99)),
    ],
)
def test_an_earlier_default_in_a_file_counts_only_where_the_run_reads_it(key, earlier, tmp_path):
    def read_back(values):
        settings = as_json(make_request(trainer.load_config("fashion_mnist", **values)))
        (tmp_path / "config.json").write_text(json.dumps(settings))
        return as_json(make_request(trainer.load_config(tmp_path / "config.json")))[key]

    assert read_back({key: earlier, **NEW_DEFAULTS[key][-1]}) == earlier
    assert read_back({key: earlier, "algorithm": "allreduce"}) == flat_settings(default.get_config())[key] != earlier


def test_arrays_are_read_as_a_list_of_their_rows_is():
    columns = {"x": np.arange(12.0).reshape(6, 2), "id": np.array([0, 1, 2, 3, 4, 2**40])}
    arrays = as_split(columns, "train_data")
    rows = as_split([{"x": x, "id": i} for x, i in zip(*columns.values(), strict=True)], "train_data")
    assert_same_bits(arrays.read(np.array([3, 0, 3]), None), rows.read(np.array([3, 0, 3]), None))
    with pytest.raises(ValueError, match="'id' of example 5 of `train_data` must fit into int32"):
        arrays.read(np.array([1, 5]), None)
