"""The YAML of a dry run gives the run that its flags give."""

import json
import pathlib

import jax
import pytest
import yaml

from crossover_jax import trainer
from crossover_jax.trainer.dry_run import describe_settings
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings import link
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_devices
from tests.released import inputs
from tests.trainer import line
from tests.trainer.helpers import assert_same_bits
from tests.trainer.settings.resolving import parse_command, settle

COMMANDS = [
    "--task=line.py",
    pytest.param(
        "--model=resnet8 --data=pets --num_workers=2 --config.model.options.image_size=8", marks=pytest.mark.finetuning
    ),
    "--config=lm --algorithm=crossover_overlap",
    "--task=line.py --num_workers=4 --link=2mbit",
    "--config=own.py",
    pytest.param("--config=lm --epochs=0.1 --num_workers=1", marks=pytest.mark.slow),
    "--config=lm --config.model.options={}",
    pytest.param(
        "--model=base --data=chat.jsonl --lora=2 --num_workers=2 --lr=1e-5",
        marks=[pytest.mark.finetuning, pytest.mark.slow],
    ),
]
OWN = """
from crossover_jax.trainer.configs import task

def get_config():
    config = task.get_config()
    config.task, config.colour = "line.py", "1e3 # no"
    return config
"""


def write_yaml(config, workdir=None):
    text = describe_settings(config, workdir, devices=jax.devices()[:1])
    pathlib.Path("dry.yaml").write_text(text)
    return text


@pytest.mark.parametrize("command", COMMANDS)
def test_the_file_gives_the_same_settings_and_no_new_warning(command, tmp_path, monkeypatch, capsys):
    def settled(config):
        return settle(config, *choose_devices(make_request(config), jax.devices()[:1])).config

    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    (tmp_path / "line.py").symlink_to(line.__file__)
    (tmp_path / "own.py").write_text(OWN)
    for name, kind in {"pets": "photos", "base": "base", "chat.jsonl": "chat.jsonl"}.items():
        if name in command:
            inputs.WRITERS[kind](tmp_path / name)
    config = parse_command(*command.split())
    write_yaml(config)
    printed = capsys.readouterr()
    assert printed.out == ""
    from_file = trainer.load_config("dry.yaml")
    write_yaml(from_file)
    said = capsys.readouterr().err
    assert [said.count(text) for text in ("no effect", "acts only")] == [printed.err.count("no effect"), 0]
    assert as_json(settled(from_file)) == as_json(settled(config)) | {"link": None}
    assert "--data" not in command or from_file.origin("dataset.held_out") != "user"  # which would lift its limit


@pytest.mark.parametrize(
    "command",
    [
        "--task=line.py",
        "--config=lm --optimizer=muon",
        "--task=line.py --link=2mbit",
        "--task=line.py --algorithm=diloco",
        "--task=line.py --algorithm=crossover_overlap",
        "--model=mlp --data_dir=nowhere",
        "--config=lm",
    ],
)
def test_a_file_from_one_device_gives_other_clusters_what_the_flags_give_them(command):
    pathlib.Path("line.py").symlink_to(line.__file__)
    config = parse_command(*command.split())
    write_yaml(config)
    for platform, hosts, devices in (("cpu", 2, 1), ("gpu", 16, 2), ("tpu", 4, 4)):
        cluster = Cluster(Target(platform), platform, hosts, devices, None)
        by_file, by_flags = (settle(each, cluster, None).config for each in (trainer.load_config("dry.yaml"), config))
        assert as_json(by_file) == as_json(by_flags)


def test_a_run_from_the_file_has_the_same_bits():
    pathlib.Path("book.txt").write_text(" ".join(map(str, range(2000))))
    words = "--config=lm --algorithm=crossover_overlap --optimizer=muon --steps=2 --num_workers=2 --data_dir=book.txt"
    words += " --config.dataset.sequence=4 --config.model.options.num_layers=1 --config.dataset.eval_split=test"
    config = parse_command(*words.split())
    text = write_yaml(config, "flags")
    assert not pathlib.Path("flags").exists()
    origins = {row.lstrip("# ").partition(":")[0]: row.rpartition("# ")[2] for row in text.splitlines()}
    expected = {"steps": "yours", "clip_norm": "preset", "seed": "default", "muon.b2": "chosen automatically"}
    assert expected.items() <= origins.items()
    assert "sgd.momentum" not in origins

    by_flags, _ = trainer.train(config, "flags", devices=jax.devices()[:1])
    by_file, _ = trainer.train(trainer.load_config("dry.yaml"), "file", devices=jax.devices()[:1])
    assert_same_bits(by_file, by_flags)
    used = json.loads(pathlib.Path("flags/config.json").read_text())
    assert yaml.safe_load(text).items() <= (used | {"base": "lm"}).items()
    assert "# of the stored run" in write_yaml(config, "flags")
