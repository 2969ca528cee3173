"""Resolves commands for made-up hosts, without training."""

import json
import pathlib
import sysconfig
from functools import partial

from PIL import Image

from crossover_jax.commands import training
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.language.target import Target
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.layout import choose_sizes
from crossover_jax.trainer.settings.origins import origins_text
from crossover_jax.trainer.settings.resolve import resolve

ROOT = pathlib.Path(__file__).parents[3]
FILES = {
    "llama/config.json": json.dumps({"model_type": "llama"}),
    "resnet/config.json": json.dumps({"model_type": "resnet"}),
    "my_algorithm.py": "def make_algorithm(optimizer, **options): ...",
    "my_config.yaml": "base: lm\nnum_workers: 4\ndataset: {data_dir: texts}\nmodel.options.num_layers: 3",
    "my_config.py": """
from crossover_jax.trainer.configs import lm

def get_config():
    config = lm.get_config()
    config.num_workers = 4
    config.dataset.data_dir = "texts"
    config.model.options.num_layers = 3
    return config
""",
}


def write_inputs(folder):
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    (folder / "photos" / "cats").mkdir(parents=True)
    Image.new("RGB", (4, 4)).save(folder / "photos" / "cats" / "a.jpg")
    (folder / "paper").symlink_to(ROOT / "experiments")


def parse_command(*words):
    return read_command_line(training.TRAIN, words).config


def resolve_for_hosts(config, hosts=4, is_island=False, **stored):
    cluster = Cluster(Target("cpu"), "cpu", hosts, 2, None, is_island)
    return resolve(config, choose_sizes=partial(choose_sizes, cluster=cluster), **stored)


def get_stable_values(config, **where):
    """Return a config's resolved values, except those that depend on the day or the machine."""
    values = as_json(resolve_for_hosts(config, **where))
    values["dataset.data_dir"] = values["dataset.data_dir"].replace(sysconfig.get_path("stdlib"), "STDLIB")
    return values | {"dataset.date": None}


def store(config, **options):
    config = resolve_for_hosts(config, **options)
    pathlib.Path("config.json").write_text(json.dumps(as_json(config)))
    pathlib.Path("origins.json").write_text(origins_text(config))
